# helm install plant docker/helm --set-file config=gateway.toml

# Required: the contents of gateway.toml. Leave `data_dir` at /var/lib/weida-gateway.
config: ""

# No image is published. Build one with docker/build and push it to your registry.
image:
  repository: weida-gateway
  tag: ""                  # a string; defaults to the chart's appVersion
  pullPolicy: IfNotPresent

# Name of a Secret with passwords, tokens or TLS keys, mounted at /run/secrets/gateway.
secret: ""
# Environment variables, as in a container's spec, such as those that `password_env` names.
env: []
envFrom: []
# Give a volume with secrets `defaultMode: 0440`. The gateway refuses those that all users can read.
extraVolumes: []
extraVolumeMounts: []

# Listener ports to expose. Names can have at most 15 characters.
ports:
  - { name: weida, port: 7443, protocol: UDP }
  - { name: weida-tcp, port: 7443, protocol: TCP }   # for sites whose network blocks UDP
  - { name: mqtt, port: 1883, protocol: TCP }
service:
  type: ClusterIP
  annotations: {}
  # For a LoadBalancer or NodePort. `Local` keeps the clients' addresses, which bans and limits use.
  externalTrafficPolicy: Local
  loadBalancerSourceRanges: []

# The volume for the gateway's key, spool and sessions. A cluster uses only `className`, for NATS.
storage:
  size: 2Gi
  className: ""

# Stops the gateways and keeps their pods, so that you can restore or repair a store.
maintenance: false

# At least `gateway.drain_delay` + `gateway.drain_timeout` + 5 s.
terminationGracePeriodSeconds: 20

# The limit covers a listener and its routes when they reach their default limits.
resources:
  requests: { cpu: 100m, memory: 128Mi }
  limits: { memory: 2Gi }

# For the gateways' pods.
podLabels: {}
podAnnotations: {}
# Without a `podAntiAffinity`, gateways prefer separate nodes. `nodeAffinity` applies to all pods.
affinity: {}
# Only a cluster mounts the account's token.
serviceAccount:
  create: true
  name: ""                 # defaults to the name of the StatefulSet
  annotations: {}

# For all pods, including NATS, HAProxy and the check.
imagePullSecrets: []
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  seccompProfile: { type: RuntimeDefault }
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
nodeSelector: {}
tolerations: []
priorityClassName: ""

# The pod that runs `weida-gateway check` before an upgrade. It has the gateways' annotations, but
# not their labels. Turn off an injected sidecar here if it keeps the pod from ending.
check:
  podLabels: {}
  podAnnotations: {}

# Scraping requires an admin token in the configuration. `labels` are those that your Prometheus
# selects.
serviceMonitor:
  enabled: false
  labels: {}
  # The Secret with the token that Prometheus sends. The metrics of sites need the role `view`, and
  # with `admin.metrics_auth` all metrics need a token.
  tokenSecret:
    name: ""
    key: admin_token
prometheusRule:
  enabled: false
  labels: {}
# Allows ingress only to `ports`, and to the admin port if serviceMonitor is enabled.
networkPolicy:
  enabled: false

# Runs an active gateway and standbys on NATS JetStream; see docs/operations/cluster.md. The chart
# adds `[cluster]` and `identity.key_file` to the configuration. `secret` must contain
# `identity.key`.
cluster:
  enabled: false
  name: ""                 # defaults to the release name
  replicas: 2              # the number of gateways
  # A `[[broker]]` in the configuration, for your own NATS servers. If empty, the chart runs three.
  broker: ""
  nats:
    image: docker.io/library/nats:2.15
    # JetStream uses 75 % of this, and needs up to three times the size of the stored data.
    storageSize: 20Gi
    resources:
      requests: { cpu: 100m, memory: 256Mi }

# Runs independent gateways behind HAProxy, which picks one by the MQTT client ID; see
# docs/operations/scaling.md. `ports` must have one named `mqtt`. The chart runs no broker for
# them.
fleet:
  enabled: false
  replicas: 3              # the number of gateways; changing it moves devices
  # Reads each gateway's key from POD.key in `secret`, instead of creating it on the volume.
  keysInSecret: false
  haproxy:
    image: docker.io/library/haproxy:lts
    replicas: 2
    maxConnections: 30000  # of each replica, roughly, within the node's limit of open files
    # A Secret of type kubernetes.io/tls. With it, devices use TLS on port 8883 instead of 1883.
    tlsSecret: ""
    resources:
      requests: { cpu: 100m, memory: 256Mi }
