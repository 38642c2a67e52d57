{{- define "migd.uninstallMetadata" -}}
name: migd-uninstall
labels: {{- include "migd.labels" . | nindent 2 }}
annotations:
  helm.sh/hook: pre-delete
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
  helm.sh/hook-output-log-policy: hook-failed
{{- end }}
{{- if .Values.agent.enabled }}
# Refuses while pods use the RuntimeClass, and otherwise waits until the agents have cleaned their nodes.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "migd.uninstallMetadata" . | nindent 2 }}
    helm.sh/hook-weight: "1"
spec:
  backoffLimit: 0
  template:
    spec:
      serviceAccountName: migd-uninstall
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {kubernetes.io/os: linux, kubernetes.io/arch: amd64}
      restartPolicy: Never
      containers:
        - name: uninstall
          {{- include "migd.image" . | nindent 10 }}
          command: [migd-kubernetes, uninstall]
          securityContext:
            runAsUser: 65534
            runAsNonRoot: true
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "migd.uninstallMetadata" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {{- include "migd.uninstallMetadata" . | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [nodes, pods], verbs: [list]}
  - {apiGroups: [node.k8s.io], resources: [runtimeclasses], resourceNames: [migd], verbs: [get, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {{- include "migd.uninstallMetadata" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: migd-uninstall}
subjects: [{kind: ServiceAccount, name: migd-uninstall, namespace: {{ .Release.Namespace }}}]
{{- end }}
