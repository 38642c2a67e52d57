# While the controller is down, pods of the RuntimeClass can't be created or evicted, and neither can guards be evicted.
# Nor can pods be created that the label migd.internal/migrate selects. Nothing else is blocked.
apiVersion: v1
kind: Secret
metadata:
  name: migd-certificate
  labels: {{- include "migd.labels" . | nindent 4 }}
---
# Webhooks run in the order of these names. A pod is selected after others have added their containers.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: zz-migd
  labels: {{- include "migd.labels" . | nindent 4 }}
webhooks:
  - {{- include "migd.selectingWebhook" (list . "labeled-pods") | nindent 4 }}
    objectSelector: {matchLabels: {migd.internal/migrate: "true"}}
  - {{- include "migd.selectingWebhook" (list . "labeled-namespaces") | nindent 4 }}
    namespaceSelector: {matchLabels: {migd.internal/migrate: "true"}}
    objectSelector: {matchExpressions: [{key: migd.internal/migrate, operator: DoesNotExist}]}
  # For a StatefulSet or a Job whose running pods were selected by a label that is gone.
  - {{- include "migd.selectingWebhook" (list . "successors") | nindent 4 }}
      - name: owner
        expression: object.metadata.?ownerReferences.orValue([]).exists(owner, owner.kind in ['StatefulSet', 'Job'])
    failurePolicy: Ignore
    timeoutSeconds: 2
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
          object.spec.template.spec.?runtimeClassName.orValue('migd') == 'migd' &&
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
  - {{- include "migd.workloadWebhook" (list . "labeled-workloads") | nindent 4 }}
    namespaceSelector: {matchLabels: {migd.internal/migrate: "true"}}
  - {{- include "migd.workloadWebhook" (list . "workloads") | nindent 4 }}
    matchConditions:
      - name: selected
        expression: >-
          [object.spec.?jobTemplate.spec.orValue(object.spec).template].exists(pod,
            pod.spec.?runtimeClassName.orValue('') == 'migd' || 'migd.internal/migrate' in pod.?metadata.labels.orValue({}))
  - {{- include "migd.webhook" (list . "job-statuses") | nindent 4 }}
    rules: [{apiGroups: [batch], apiVersions: [v1], resources: [jobs/status], operations: [UPDATE]}]
    matchConditions:
      - name: work-queue
        expression: >-
          !has(object.spec.completions) &&
          object.status.?conditions.orValue([]).exists(it, it.type in ['SuccessCriteriaMet', 'Complete'])
    failurePolicy: Ignore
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
        ['job', 'observer', 'finished', 'node-affinity', 'hidden', 'copied', 'scout', 'settings', 'successor'].map(name, 'migd.internal/' + name).all(key,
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
