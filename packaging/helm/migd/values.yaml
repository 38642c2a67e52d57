image:
  # `make kubernetes-image` builds the image. Copy it to your registry, and name it here.
  repository: localhost/migd
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

runtimeClass:
  # What the scheduler adds to each pod's requests, for the processes that migd runs beside it.
  overhead:
    memory: 20Mi
  # Admit its pods only in namespaces that have this label, such as migd.internal/allowed. Default: in all.
  namespaceLabel: ""

webhooks:
  # A CA certificate in PEM format. If it is set, the API server must present a client certificate from this CA.
  clientCA: ""
  # The address ranges from which the API server and Prometheus connect. If they are set, a NetworkPolicy admits no others.
  allowFrom: []
  # If a firewall lets the API server reach only the kubelets' port, as in a private GKE cluster, use 10250.
  port: 8443
  # For an API server that can't reach pods, as on EKS with an overlay network. The replicas then need different nodes.
  hostNetwork: false

network:
  # The range from which the pods of the RuntimeClass get their addresses. It must not overlap the ranges of nodes, other
  # pods or Services, and can't be changed later.
  prefix: 10.77.0.0/16
  # Ranges that contain only the cluster's other pods, such as [10.244.0.0/16]. Default: each Node's podCIDRs, and the
  # addresses of the pods themselves.
  podCIDRs: []

# Hide CPU features above this level from pods, so that they can migrate to nodes with older CPUs: x86-64-v2, x86-64-v3 or
# x86-64-v4. Default: a pod sees all features of the node on which it starts.
cpuBaseline: ""

store:
  # Keep migd's cluster store only on nodes that have this label, such as node-role.kubernetes.io/control-plane. Set it
  # if nodes are removed in batches, as by an autoscaler. Default: on any three nodes.
  nodeLabel: ""

# Further keys of the daemons' configuration file, such as `tcp: kernel` or `max-downtime: 500ms`.
daemon: {}

# The kubelet's --root-dir.
kubeletRoot: /var/lib/kubelet

agent:
  # Without the agent, you must prepare and label the nodes yourself.
  enabled: true
  resources:
    requests: {cpu: 10m, memory: 32Mi}

controller:
  # All replicas serve the webhooks, and one migrates pods. They share a node only if every schedulable node has one.
  replicas: 2
  tolerations: []
  resources:
    # The CPU request is its share on a busy node, where it must still respond to the API server in time.
    requests: {cpu: 100m, memory: 64Mi}

migration:
  # What the eviction of a pod that can't migrate does: Block or Evict. A pod's annotation migd.internal/on-obstacle
  # overrides it.
  onObstacle: Block
  # The evictions of users whose names contain one of these replace the pod instead of migrating it.
  replacingUsers: [vpa-updater, vertical-pod-autoscaler]
  # How many pods may leave one node at the same time.
  perNode: 4
  # How long a replaced Pod object is kept, so that programs reload their service-account token.
  tokenGrace: 90s
  # How long to wait for a node that can take the pod, and for the pod's copy there to become ready.
  schedulingTimeout: 1m
  preparationTimeout: 10m
  # Objects of these resources that a pod owns pass to the Pod object that replaces it; others are deleted with the old
  # one. The controller gets the permission to list, patch and delete them. Add v1/secrets if pods own Secrets.
  ownedResources: [v1/configmaps, v1/services, v1/persistentvolumeclaims, v1/pods, coordination.k8s.io/v1/leases, batch/v1/jobs]

storageClass:
  # The class of the claims that migrate with their pods. Without a name, none is created.
  name: migd
  reclaimPolicy: Delete
