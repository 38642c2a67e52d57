# While the controller is down, pods of the RuntimeClass can't be created or evicted, and neither can guards be evicted.
# Nothing else is blocked.
{{- $certificate := include "migd.certificate" . | fromJson }}
apiVersion: v1
kind: Secret
metadata:
  name: migd-webhooks
  labels: {{- include "migd.labels" . | nindent 4 }}
type: kubernetes.io/tls
data:
  tls.crt: {{ $certificate.cert }}
  tls.key: {{ $certificate.key }}
  {{- with (.Values.webhooks).clientCA }}
  client-ca.crt: {{ b64enc . }}
  {{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: migd
  labels: {{- include "migd.labels" . | nindent 4 }}
webhooks:
  - {{- include "migd.webhook" (list . "new-pods") | nindent 4 }}
    rules: [{apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}]
    matchConditions: {{- include "migd.usersPods" . | nindent 6 }}
    reinvocationPolicy: IfNeeded
    sideEffects: None
  - {{- include "migd.webhook" (list . "pod-statuses") | nindent 4 }}
    rules: [{apiGroups: [""], apiVersions: [v1], resources: [pods/status], operations: [UPDATE]}]
    objectSelector: {matchExpressions: [{key: migd.internal/migration, operator: Exists}]}
    matchConditions:
      - name: observer
        expression: "['migd.internal/observer', 'migd.internal/hidden'].exists(key, key in object.metadata.?annotations.orValue({}))"
    sideEffects: None
  - {{- include "migd.webhook" (list . "deployments") | nindent 4 }}
    rules: [{apiGroups: [apps], apiVersions: [v1], resources: [deployments], operations: [CREATE, UPDATE]}]
    matchConditions:
      - name: has-claim
        expression: >-
          object.spec.template.spec.?runtimeClassName.orValue('') == 'migd' &&
          object.spec.template.spec.?volumes.orValue([]).exists(volume, has(volume.persistentVolumeClaim))
    failurePolicy: Ignore
    sideEffects: None
  # No selector can see the pod of an eviction. The policy migd-evictions protects migd's pods if this webhook fails.
  - {{- include "migd.webhook" (list . "evictions") | nindent 4 }}
    rules: [{apiGroups: [""], apiVersions: [v1], resources: [pods/eviction], operations: [CREATE]}]
    failurePolicy: Ignore
    # A timeout ends the drain, and a drain sends all its evictions at once.
    timeoutSeconds: 30
    sideEffects: NoneOnDryRun
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata:
  name: migd
  labels: {{- include "migd.labels" . | nindent 4 }}
webhooks:
  - {{- include "migd.webhook" (list . "pods") | nindent 4 }}
    rules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}
      - {apiGroups: [""], apiVersions: [v1], resources: [pods/ephemeralcontainers], operations: [UPDATE]}
    matchConditions: {{- include "migd.usersPods" . | nindent 6 }}
    sideEffects: None
  - {{- include "migd.webhook" (list . "services") | nindent 4 }}
    rules: [{apiGroups: [""], apiVersions: [v1], resources: [services], operations: [CREATE, UPDATE]}]
    matchConditions:
      - name: local
        expression: >-
          !has(object.metadata.deletionTimestamp) &&
          'Local' in [object.spec.?externalTrafficPolicy.orValue(''), object.spec.?internalTrafficPolicy.orValue('')]
    failurePolicy: Ignore
    sideEffects: None
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: migd-evictions
  labels: {{- include "migd.labels" . | nindent 4 }}
spec:
  paramKind: {apiVersion: v1, kind: Pod}
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], resources: [pods/eviction], operations: [CREATE]}]
  matchConditions:
    - name: not-reviewed
      expression: "!('migd.internal/reviewed' in object.metadata.?annotations.orValue({}))"
  validations:
    - expression: params.metadata.name != request.name
      reason: Forbidden
      message: >-
        the pod can't be migrated, because migd's controller doesn't respond;
        see `kubectl -n {{ .Release.Namespace }} get pods`, then repeat the eviction
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: migd-evictions
  labels: {{- include "migd.labels" . | nindent 4 }}
spec:
  policyName: migd-evictions
  # The pods of the RuntimeClass in the eviction's namespace.
  paramRef:
    selector: {matchExpressions: [{key: migd.internal/pod, operator: Exists}]}
    parameterNotFoundAction: Allow
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: migd-pod-metadata
  labels: {{- include "migd.labels" . | nindent 4 }}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], resources: [pods, pods/status], operations: [UPDATE]}]
  matchConditions: {{- include "migd.usersPods" . | nindent 4 }}
  validations:
    - expression: >-
        ['job', 'observer', 'finished', 'node-affinity', 'hidden', 'copied', 'scout', 'settings'].map(name, 'migd.internal/' + name).all(key,
          object.metadata.?annotations[?key] == oldObject.metadata.?annotations[?key]) &&
        ['migd.internal/pod', 'migd.internal/migration'].all(key,
          object.metadata.?labels[?key] == oldObject.metadata.?labels[?key])
      reason: Forbidden
      message: only migd's controller can change the labels and annotations that tie a pod to its job
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: migd-pod-metadata
  labels: {{- include "migd.labels" . | nindent 4 }}
spec:
  policyName: migd-pod-metadata
  validationActions: [Deny]
