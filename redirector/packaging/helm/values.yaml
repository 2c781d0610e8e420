# Addresses for Services: "FIRST-LAST", a prefix, or one address. Required.
ranges: []
# The loadBalancerClass to serve, and whether Services without a class are served too.
class: redirector
defaultClass: false
# How the network reaches the addresses: auto, arp, route or none.
advertise: auto

# Where you have put the image, with its tag. Required.
image: ""
imagePullSecrets: []

# The agents' run_dir.
runDir: /run/redirector
# Each host with an agent needs a controller. On other hosts, it only waits.
nodeSelector:
  kubernetes.io/os: linux
tolerations:
  - operator: Exists
resources:
  requests:
    cpu: 10m
    memory: 32Mi
