{{- with .Values.runtimeClass.namespaceLabel }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: migd-namespaces
  labels: {{- include "migd.labels" $ | nindent 4 }}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}]
    namespaceSelector:
      matchExpressions:
        - {key: {{ quote . }}, operator: DoesNotExist}
        # For `helm test`.
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [{{ $.Release.Namespace }}]}
  matchConditions: {{- include "migd.usersPods" $ | nindent 4 }}
  validations:
    # Pods that run already can still migrate. Only the webhook gives a new pod this label.
    - expression: "'migd.internal/migration' in object.metadata.?labels.orValue({})"
      reason: Forbidden
      message: only namespaces with the label {{ . }} may use the RuntimeClass migd
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: migd-namespaces
  labels: {{- include "migd.labels" $ | nindent 4 }}
spec:
  policyName: migd-namespaces
  validationActions: [Deny]
{{- end }}
