apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: volumes.migd.internal
  labels: {{- include "migd.labels" . | nindent 4 }}
spec:
  attachRequired: false
  podInfoOnMount: true
  fsGroupPolicy: File
{{- with .Values.storageClass }}
{{- if .name }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .name }}
  labels: {{- include "migd.labels" $ | nindent 4 }}
provisioner: volumes.migd.internal
reclaimPolicy: {{ .reclaimPolicy }}
allowVolumeExpansion: true
{{- end }}
{{- end }}
