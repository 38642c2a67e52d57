apiVersion: v1
kind: ServiceAccount
metadata:
  name: migd-controller
  labels: {{- include "migd.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: migd-controller
  labels: {{- include "migd.labels" . | nindent 4 }}
rules:
  - {apiGroups: [migd.internal], resources: [podmigrations], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [migd.internal], resources: [podmigrations/status], verbs: [patch]}
  - {apiGroups: [""], resources: [pods], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [namespaces], verbs: [get]}
  - {apiGroups: [""], resources: [pods/status, persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [services, events], verbs: [list]}
  - {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
  - {apiGroups: [batch], resources: [jobs], verbs: [get]}
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get]}
  # OwnerReferencesPermissionEnforcement requires this for handing a pod to its ReplicaSet or Job.
  - {apiGroups: [batch], resources: [jobs/finalizers], verbs: [update]}
  - {apiGroups: [apps], resources: [replicasets/finalizers], verbs: [update]}
  - {apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [list]}
  - {apiGroups: [events.k8s.io], resources: [events], verbs: [create, patch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [get]}
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames: [podmigrations.migd.internal]
    verbs: [patch]
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations, validatingwebhookconfigurations]
    resourceNames: [migd, zz-migd]
    verbs: [get, patch]
  {{- range .Values.migration.ownedResources }}
  - {apiGroups: [{{ dir . | dir | trimAll "." | quote }}], resources: [{{ base . }}], verbs: [list, patch, delete]}
  {{- end }}
  # OwnerReferencesPermissionEnforcement requires this and `delete` for changing the owner of such an object.
  - {apiGroups: [""], resources: [pods/finalizers], verbs: [update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: migd-controller
  labels: {{- include "migd.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: migd-controller}
subjects: [{kind: ServiceAccount, name: migd-controller, namespace: {{ .Release.Namespace }}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: migd-controller
  labels: {{- include "migd.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [migd-certificate], verbs: [get, patch]}
  - {apiGroups: [""], resources: [podtemplates], resourceNames: [migd-guard], verbs: [get]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [migd-controller], verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: migd-controller
  labels: {{- include "migd.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: migd-controller}
subjects: [{kind: ServiceAccount, name: migd-controller, namespace: {{ .Release.Namespace }}}]
---
# Users who can view a namespace see its migrations. Creating one moves a pod between nodes, and is not granted.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: migd-view
  labels:
    {{- include "migd.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
rules:
  - {apiGroups: [migd.internal], resources: [podmigrations], verbs: [get, list, watch]}
