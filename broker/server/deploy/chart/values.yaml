# See "Kubernetes" in the guide.

# Required: an image that you have built from broker/server/deploy/Dockerfile.
image: ""
imagePullSecrets: []

# 1 for a single broker, or 3 for a replicated cluster. It cannot be changed after the installation.
replicas: 1

# Required: a Secret whose key `users.toml` is a file from `corriere user add`.
usersSecret: ""
# A Secret with `tls.crt` and `tls.key`. With it, the client port and the admin port use TLS.
tlsSecret: ""
# A Secret with `tls.crt`, `tls.key` and `ca.crt` for the traffic between members. By default, the
# chart creates one.
clusterSecret: ""

# Further settings, as in broker.toml. The chart overrides the addresses, the paths and the two
# limits below.
config: |
  [broker]

# `broker.memory_limit`. Give the container twice as much, plus 100 MiB.
memoryLimit: 256MiB
resources:
  requests: { cpu: 500m, memory: 1Gi }

# `broker.store.store_limit`. A member's volume needs twice as much, plus 4 GiB for its log, plus
# `broker.temp_limit`.
storeLimit: 5GiB
volumeSize: 20Gi
# By default, the cluster's default class.
storageClass: ""

serviceType: ClusterIP
# No two members share a value of this node label. Set it to "" to try a cluster on a single node.
spreadBy: kubernetes.io/hostname
nodeSelector: {}
tolerations: []
podAnnotations: {}
