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

network:
  # The range from which the pods of the RuntimeClass get their addresses. It must not overlap the ranges of nodes, other
  # pods or Services, and can't be changed later.
  prefix: 10.77.0.0/16

# The kubelet's --root-dir.
kubeletRoot: /var/lib/kubelet

agent:
  # Without the agent, you must prepare and label the nodes yourself.
  enabled: true
