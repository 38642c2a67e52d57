# `helm test --logs` checks the nodes, and a pod's network before and after a migration. It expects all hooks to be pods.
{{- define "migd.testMetadata" -}}
name: migd-test
labels:
  {{- include "migd.labels" . | nindent 2 }}
  app.kubernetes.io/component: test
{{- end }}
apiVersion: v1
kind: Pod
metadata:
  {{- include "migd.testMetadata" . | nindent 2 }}
  annotations: {helm.sh/hook: test}
spec:
  serviceAccountName: migd-test
  imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
  nodeSelector: {kubernetes.io/os: linux, kubernetes.io/arch: amd64}
  restartPolicy: Never
  containers:
    - name: test
      {{- include "migd.image" . | nindent 6 }}
      command: [migd-kubernetes, test]
      securityContext:
        runAsUser: 65534
        runAsNonRoot: true
        readOnlyRootFilesystem: true
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
---
apiVersion: v1
kind: Service
metadata: {{- include "migd.testMetadata" . | nindent 2 }}
spec:
  selector: {app.kubernetes.io/name: migd, app.kubernetes.io/component: test}
  ports: [{port: 7000}]
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "migd.testMetadata" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "migd.testMetadata" . | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [get, list, create, delete, deletecollection]}
  - {apiGroups: [""], resources: [services, events], verbs: [get, list]}
  - {apiGroups: [migd.internal], resources: [podmigrations], verbs: [get, create, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {{- include "migd.testMetadata" . | nindent 2 }}
rules: [{apiGroups: [""], resources: [nodes], verbs: [list]}]
{{- range list "Role" "ClusterRole" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ . }}Binding
metadata: {{- include "migd.testMetadata" $ | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ . }}, name: migd-test}
subjects: [{kind: ServiceAccount, name: migd-test, namespace: {{ $.Release.Namespace }}}]
{{- end }}
