apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
# Only the hosts of the lab can reach it.
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
resolvConf: ""
makeIPTablesUtilChains: false
# It leaves the settings and files of the machine alone.
protectKernelDefaults: true
featureGates: { KubeletInUserNamespace: true }
oomScoreAdj: 0
volumePluginDir: /var/lib/kubelet/volume-plugins
# It manages no resources.
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
localStorageCapacityIsolation: false
evictionHard: { memory.available: 0% }
imageGCHighThresholdPercent: 100
