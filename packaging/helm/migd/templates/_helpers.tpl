{{/* The labels of every object. */}}
{{- define "migd.labels" -}}
app.kubernetes.io/name: migd
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* The image fields of a container. */}}
{{- define "migd.image" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{/* Selects the nodes that the agent has prepared. */}}
{{- define "migd.nodeSelector" -}}
migd.internal/runtime: "true"
{{- end }}
