# docs/kubernetes.md has the commands, and lists the secrets that the chart expects.

image:
  # Required: the repository to which you have pushed the image.
  repository: ""
  # Default: the version of the chart.
  tag: ""
  pullSecrets: []

# sequor's image has no shell. This image provides `sh` and `tar`, to copy files from and to the volumes.
toolboxImage: busybox:1.37.0

# Runs the toolbox in place of each broker, for a restore. Use it only with `helm install`.
maintenance: false

# How long `helm upgrade` waits for all brokers to be ready, before it fails without a change.
preUpgradeWait: 1min

broker:
  # The number of addresses that `sequor certs init` was given. Changing it does not change the membership.
  replicas: 3
  # Required: the size of each volume, such as 40Gi.
  volumeSize: ""
  storageClass: ""
  # No two brokers share a value of this node label. "" allows a test on a single node.
  topologyKey: kubernetes.io/hostname
  # Configuration keys, such as SEQUOR_ELECTION_MS: "300".
  env: {}
  resources:
    requests: { cpu: 250m, memory: 1Gi }
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}

gateway:
  replicas: 2
  # The host name at which clients reach one gateway. It must contain $(POD_NAME) unless there is only one.
  # Default: $(POD_NAME).RELEASE-gateway.NAMESPACE.svc
  advertisedHost: ""
  # More arguments of `sequor gateway`, such as --etcd for etcd clients.
  extraArgs: []
  resources:
    requests: { cpu: 250m, memory: 256Mi }
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}

backup:
  every: 24h
  keep: 7
  # Required: space for `keep` + 1 copies of the log.
  volumeSize: ""
  # Choose storage that does not fail together with that of the brokers.
  storageClass: ""
  resources:
    requests: { cpu: 100m, memory: 128Mi }
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
