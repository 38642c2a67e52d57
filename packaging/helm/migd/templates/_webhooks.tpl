{{/* The common fields of a webhook. The argument is the root context and the name. The controller adds the path and the CA. */}}
{{- define "migd.webhook" -}}
{{- $root := first . -}}
name: {{ last . }}.migd.internal
admissionReviewVersions: [v1]
clientConfig:
  service:
    name: migd-webhooks
    namespace: {{ $root.Release.Namespace }}
{{- end }}

{{/* Match conditions: a request about a pod of the RuntimeClass, from a client other than the controller. */}}
{{- define "migd.usersPods" -}}
- name: runtime-class
  expression: object.spec.?runtimeClassName.orValue('') == 'migd'
- name: not-controller
  expression: request.userInfo.username != 'system:serviceaccount:{{ .Release.Namespace }}:migd-controller'
{{- end }}

{{/* The common fields of a webhook that may give a new pod the RuntimeClass. */}}
{{- define "migd.selectingWebhook" -}}
{{ include "migd.webhook" . }}
rules: [{apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}]
sideEffects: None
matchConditions:
  - name: no-runtime-class
    expression: "!has(object.spec.runtimeClassName) && request.namespace != '{{ (first .).Release.Namespace }}'"
{{- end }}

{{/* The common fields of a webhook that warns about a workload's pods. */}}
{{- define "migd.workloadWebhook" -}}
{{ include "migd.webhook" . }}
rules:
  - apiGroups: [apps, batch]
    apiVersions: [v1]
    resources: [deployments, statefulsets, daemonsets, jobs, cronjobs]
    operations: [CREATE, UPDATE]
failurePolicy: Ignore
timeoutSeconds: 5
sideEffects: None
{{- end }}
