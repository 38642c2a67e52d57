{{- $selector := dict "app.kubernetes.io/name" "migd" "app.kubernetes.io/component" "controller" }}
{{- $port := (.Values.webhooks).port | default 8443 }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: migd-controller
  labels: {{- include "migd.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.controller.replicas }}
  selector: {matchLabels: {{ toJson $selector }}}
  {{- if (.Values.webhooks).hostNetwork }}
  strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}
  {{- end }}
  template:
    metadata:
      labels:
        {{- include "migd.labels" . | nindent 8 }}
        app.kubernetes.io/component: controller
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict: "true"
        migd.internal/client-ca: {{ (.Values.webhooks).clientCA | default "" | quote }}
    spec:
      serviceAccountName: migd-controller
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      hostNetwork: {{ (.Values.webhooks).hostNetwork | default false }}
      priorityClassName: system-cluster-critical
      nodeSelector: {{- include "migd.nodeSelector" . | nindent 8 }}
      tolerations: {{ toJson .Values.controller.tolerations }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          # Nodes that the agent is still preparing count too, or all replicas would start on the first one.
          nodeAffinityPolicy: Ignore
          nodeTaintsPolicy: Honor
          matchLabelKeys: [pod-template-hash]
          labelSelector: {matchLabels: {{ toJson $selector }}}
      containers:
        - name: controller
          {{- include "migd.image" . | nindent 10 }}
          command:
            - migd-kubernetes
            - controller
            - --certificates=/certificates
            - --secret-paths
            - --register
            - --port={{ $port }}
            {{- range .Values.migration.replacingUsers }}
            - --replacing-user={{ . }}
            {{- end }}
            {{- if (.Values.webhooks).clientCA }}
            - --client-ca=/certificates/client-ca.crt
            {{- end }}
            {{- range .Values.migration.ownedResources }}
            - --owned-resource={{ . }}
            {{- end }}
            - --on-obstacle={{ .Values.migration.onObstacle }}
            - --migrations-per-node={{ .Values.migration.perNode }}
            - --token-grace={{ .Values.migration.tokenGrace }}
            - --scheduling-timeout={{ .Values.migration.schedulingTimeout }}
            - --preparation-timeout={{ .Values.migration.preparationTimeout }}
          ports: [{name: webhooks, containerPort: {{ $port }}}]
          readinessProbe:
            httpGet: {port: webhooks, path: /ready, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
          # One thread does all the work, so it stops responding if anything blocks it.
          livenessProbe:
            httpGet: {port: webhooks, path: /ready, scheme: HTTPS}
            timeoutSeconds: 10
            failureThreshold: 6
          # The daemon's socket belongs to root.
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources: {{ toJson .Values.controller.resources }}
          volumeMounts:
            - {name: daemon, mountPath: /run/migd, readOnly: true}
            - {name: certificates, mountPath: /certificates, readOnly: true}
      volumes:
        - {name: daemon, hostPath: {path: /run/migd, type: DirectoryOrCreate}}
        - name: certificates
          downwardAPI: {items: [{path: client-ca.crt, fieldRef: {fieldPath: "metadata.annotations['migd.internal/client-ca']"}}]}
---
apiVersion: v1
kind: Service
metadata:
  name: migd-webhooks
  labels: {{- include "migd.labels" . | nindent 4 }}
spec:
  selector: {{ toJson $selector }}
  ports: [{port: 443, targetPort: webhooks}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: migd-controller
  labels: {{- include "migd.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: {matchLabels: {{ toJson $selector }}}
{{- with (.Values.webhooks).allowFrom }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: migd-controller
  labels: {{- include "migd.labels" $ | nindent 4 }}
spec:
  podSelector: {matchLabels: {{ toJson $selector }}}
  ingress:
    - from:
        {{- range . }}
        - ipBlock: {cidr: {{ quote . }}}
        {{- end }}
{{- end }}
