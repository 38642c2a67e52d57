apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata:
  name: migd
  labels: {{- include "migd.labels" . | nindent 4 }}
handler: migd
scheduling:
  nodeSelector: {{- include "migd.nodeSelector" . | nindent 4 }}
{{- with .Values.runtimeClass.overhead }}
overhead:
  podFixed: {{- toYaml . | nindent 4 }}
{{- end }}
