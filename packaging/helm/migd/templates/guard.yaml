# The controller runs such a pod on each node that has claims or a replica of the store, so that a drain waits for them.
apiVersion: v1
kind: PodTemplate
metadata:
  name: migd-guard
  labels: {{- include "migd.labels" . | nindent 4 }}
template:
  metadata:
    labels:
      {{- include "migd.labels" . | nindent 6 }}
      app.kubernetes.io/component: guard
      migd.internal/guard: "true"
    annotations: {cluster-autoscaler.kubernetes.io/safe-to-evict: "true"}
  spec:
    imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
    priorityClassName: system-node-critical
    automountServiceAccountToken: false
    hostNetwork: true
    terminationGracePeriodSeconds: 0
    # Karpenter would not evict a pod that tolerates its NoSchedule taint.
    tolerations: [{operator: Exists, effect: NoExecute}]
    containers:
      - name: guard
        {{- include "migd.image" . | nindent 8 }}
        command: [migd-kubernetes, guard]
        securityContext:
          runAsUser: 65534
          runAsNonRoot: true
          readOnlyRootFilesystem: true
          allowPrivilegeEscalation: false
          capabilities: {drop: [ALL]}
---
# While the controller is down, a guard can't be evicted.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: migd-guard-evictions
  labels: {{- include "migd.labels" . | nindent 4 }}
spec:
  policyName: migd-evictions
  paramRef:
    selector: {matchExpressions: [{key: migd.internal/guard, operator: Exists}]}
    parameterNotFoundAction: Allow
  validationActions: [Deny]
