# Where you have put the image, with its tag. Required.
image: ""
imagePullSecrets: []

# Addresses for Services: "FIRST-LAST", a prefix, or one address. They form the pool "default".
ranges: []
# How the network reaches them: auto, arp, route or none.
advertise: auto
# Further pools. Only name and addresses are required.
pools: []
#  - name: public
#    addresses: [198.51.100.16/28]
#    namespaces: [ingress]
#    autoAssign: false
#    interface: eth1
#    advertise: auto

# The loadBalancerClass to serve, and whether Services without a class are served too.
class: redirector
defaultClass: false

# The greatest number of Nodes that run an agent. The others are spares, and have no privileged pod.
# With 0, the pods use the agents of the hosts' package, whose run_dir is runDir.
agents: 5
runDir: /run/redirector
# Further tables of the agents' node.toml, such as {node: {http: "0.0.0.0:4202"}}.
nodeConfig: {}

# The Nodes that may run an agent. Other Nodes get traffic too.
nodeSelector:
  kubernetes.io/os: linux
affinity: {}
# A tainted control plane runs agents only if there is no other Node, or if a toleration names its taint.
tolerations:
  - operator: Exists

# Of all objects. The labels are those of the pods too.
labels: {}
annotations: {}
podLabels: {}
podAnnotations: {}

# Of the DaemonSet. A Node that is off counts towards rollingUpdate.maxUnavailable, which is 1 by default.
updateStrategy:
  type: RollingUpdate

# For the Prometheus Operator. The agents then serve metrics and console at port 4202, without a password.
podMonitor:
  enabled: false
  interval: 15s
  labels: {}

# Set no CPU limit: throttling delays failover. The pod pays for the BPF maps. This request covers the default flow
# tables, source NAT for TCP, and 128 possible CPUs. With `agents: 0`, the pods have no maps, and 128Mi are plenty.
resources:
  requests:
    cpu: 50m
    memory: 384Mi
