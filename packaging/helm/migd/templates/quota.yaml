{{- if contains "-gke" .Capabilities.KubeVersion.GitVersion }}
# GKE admits pods of these priority classes only in a namespace with a quota for them.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: migd
  labels: {{- include "migd.labels" . | nindent 4 }}
spec:
  hard: {pods: 1M}
  scopeSelector:
    matchExpressions: [{scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}]
{{- end }}
