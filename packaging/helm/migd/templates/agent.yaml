{{- if .Values.agent.enabled }}
{{- $daemon := dict "firewall" "respect" "nat-through-firewall" true "direct-network" .Values.network.podCIDRs }}
{{- $daemon = merge $daemon (dict "kube-proxy-masquerade-bit" 14 "service-table" "/run/migd-kubernetes/services") }}
{{- with .Values.cpuBaseline }}{{ $_ := set $daemon "cpu-baseline" . }}{{ end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: migd-agent
  labels: {{- include "migd.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: migd, app.kubernetes.io/component: agent}
  # The default update strategy, one node at a time, preserves the store's quorum.
  template:
    metadata:
      labels:
        {{- include "migd.labels" . | nindent 8 }}
        app.kubernetes.io/component: agent
    spec:
      serviceAccountName: migd-agent
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      priorityClassName: system-node-critical
      # Every node needs a daemon, because that maintains its routes to the pods of the RuntimeClass.
      tolerations: [{operator: Exists}]
      nodeSelector: {kubernetes.io/os: linux, kubernetes.io/arch: amd64}
      hostNetwork: true
      hostPID: true
      # Enough to roll back containerd's configuration.
      terminationGracePeriodSeconds: 180
      containers:
        - name: agent
          {{- include "migd.image" . | nindent 10 }}
          command:
            - migd-kubernetes
            - agent
            - --prefix={{ .Values.network.prefix }}
            - --kubelet-root={{ .Values.kubeletRoot }}
            {{- with .Values.store.nodeLabel }}
            - --store-label={{ . }}
            {{- end }}
            - {{ mergeOverwrite $daemon .Values.daemon | toJson | printf "--daemon=%s" | quote }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NODE_ADDRESS, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
          securityContext: {privileged: true}
          resources: {{ toJson .Values.agent.resources }}
          startupProbe:
            exec: {command: [migd-kubernetes, prepared]}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 1800
          volumeMounts:
            - {name: daemon, mountPath: /run/migd}
            - {name: run, mountPath: /run/migd-kubernetes}
            # For the CSI driver. Without propagation, the agent would keep the other pods' volumes mounted.
            - {name: plugins, mountPath: {{ .Values.kubeletRoot }}/plugins_registry}
            - {name: pods, mountPath: {{ .Values.kubeletRoot }}/pods, mountPropagation: HostToContainer}
      volumes:
        - {name: daemon, hostPath: {path: /run/migd, type: DirectoryOrCreate}}
        - {name: run, hostPath: {path: /run/migd-kubernetes, type: DirectoryOrCreate}}
        - {name: plugins, hostPath: {path: {{ .Values.kubeletRoot }}/plugins_registry, type: Directory}}
        - {name: pods, hostPath: {path: {{ .Values.kubeletRoot }}/pods, type: Directory}}
---
# The agents keep the list of nodes and a join token here. Like the nodes' state, it outlives the release.
apiVersion: v1
kind: Secret
metadata:
  name: migd-roster
  labels: {{- include "migd.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: migd-agent
  labels: {{- include "migd.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: migd-agent
  labels: {{- include "migd.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [migd-roster], verbs: [get, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: migd-agent
  labels: {{- include "migd.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: migd-agent}
subjects: [{kind: ServiceAccount, name: migd-agent, namespace: {{ .Release.Namespace }}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: migd-agent
  labels: {{- include "migd.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [nodes/status], verbs: [get, patch]}
  - {apiGroups: [node.k8s.io], resources: [runtimeclasses], resourceNames: [migd], verbs: [get]}
  # The CSI driver checks a pod's RuntimeClass.
  - {apiGroups: [""], resources: [pods], verbs: [get]}
  # For Services and NetworkPolicies.
  - {apiGroups: [""], resources: [services, pods, namespaces], verbs: [list, watch]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
  - {apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: migd-agent
  labels: {{- include "migd.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: migd-agent}
subjects: [{kind: ServiceAccount, name: migd-agent, namespace: {{ .Release.Namespace }}}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: migd-agent
  labels: {{- include "migd.labels" . | nindent 4 }}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], resources: [nodes, nodes/status], operations: [UPDATE]}]
  matchConditions:
    - name: agent
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:migd-agent'
  validations:
    - expression: request.name in request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([])
      reason: Forbidden
      message: an agent of migd can change only its own Node
    - expression: >-
        [object, oldObject].all(node,
          dyn(node.spec).all(key, key == 'taints' || dyn(object.spec)[?key] == dyn(oldObject.spec)[?key]) &&
          dyn(node.status).all(key, key == 'conditions' || dyn(object.status)[?key] == dyn(oldObject.status)[?key])) &&
        (object.spec.?taints == oldObject.spec.?taints || object.spec.?taints.orValue([]) ==
          oldObject.spec.?taints.orValue([]).filter(it, it.key != 'startup-taint.cluster-autoscaler.kubernetes.io/migd')) &&
        object.status.?conditions.orValue([]).filter(it, it.type != 'MigdReady') ==
          oldObject.status.?conditions.orValue([]).filter(it, it.type != 'MigdReady') &&
        object.metadata.?annotations == oldObject.metadata.?annotations &&
        object.metadata.?finalizers == oldObject.metadata.?finalizers &&
        object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences &&
        [object, oldObject].all(node, node.metadata.?labels.orValue({}).all(key,
          key == 'migd.internal/runtime' || object.metadata.?labels[?key] == oldObject.metadata.?labels[?key]))
      reason: Forbidden
      message: an agent of migd can change only the label migd.internal/runtime, its condition and its startup taint
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: migd-agent
  labels: {{- include "migd.labels" . | nindent 4 }}
spec:
  policyName: migd-agent
  validationActions: [Deny]
{{- end }}
