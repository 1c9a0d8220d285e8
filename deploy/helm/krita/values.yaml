# The settings of the Krita chart. See docs/operate/kubernetes.md.

# The number of nodes. Three tolerate one failure. Change it with `helm upgrade`, never with `kubectl scale`.
replicaCount: 3

# The name that clients must give. It cannot change after the installation. Empty: the name of the release.
clusterName: ""

# Run a job that forms the cluster, once for the life of the release. false: run `kritactl cluster create` in a pod.
formNewCluster: true

# Let `helm upgrade` restart pods while another pod is not ready, which can make shards unavailable.
allowUnsafeRestart: false

# How long a pod runs before it can be ready, which spaces out a rolling update. DNS caches may hold a restarted pod's
# old address for this long. A change restarts the pods.
minReadySeconds: 30

# Build the image from deploy/Containerfile, and push it to your registry.
image:
  repository: krita
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# More node settings, such as `log_format: json`; see docs/reference/configuration.md. A change restarts the pods.
config: {}
# More environment variables for the nodes.
env: []
# More parts of the nodes' pods, for example to fetch a key from a KMS, or to mount an issuer's CA certificate.
initContainers: []
volumes: []
volumeMounts: []
# An existing service account for the nodes. Empty: the namespace's default.
serviceAccountName: ""

# A node runs one core for each whole CPU of its limit, and takes memory_bytes from the memory limit.
resources:
  requests: {cpu: 2, memory: 4Gi}
  limits: {cpu: 2, memory: 4Gi}

# Each node's volume. Kubernetes does not let these settings change after the installation.
storage:
  size: 20Gi
  # Empty: the default class.
  className: ""

# Whether the pods must, or only should, run on different hosts and evenly across zones: required or preferred.
# With `zones: required`, pods run only on hosts that have the label topology.kubernetes.io/zone.
spread:
  hosts: required
  zones: preferred
nodeSelector: {}
nodeAffinity: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}

# The user and group of all pods but the seccomp installer.
podSecurityContext:
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532

# The service through which clients find the nodes.
service:
  type: ClusterIP
  annotations: {}
clusterDomain: cluster.local

adminToken:
  # A secret with the key `token`. Empty: a job generates one.
  existingSecret: ""

# Authentication with JWTs; see docs/operate/jwt.md. A change restarts the pods.
jwt:
  # Accept the tokens of this Kubernetes cluster's service accounts.
  serviceAccounts:
    # The issuer that `kubectl get --raw /.well-known/openid-configuration` shows. Empty: accept none.
    issuer: ""
    # Empty: the service's host name, such as krita.db.svc.cluster.local, which no other release accepts.
    audience: ""
  # Other issuers, as in the setting jwt_issuers: [{issuer: "https://login.example.com", audience: krita}].
  issuers: []

# Encryption at rest; see docs/operate/encryption.md. It cannot be turned off again.
encryption:
  # A secret whose key `key` has the master key. The chart never generates one. Empty: no encryption.
  keySecret: ""

# The nodes' certificate. By default, a job generates a CA and a certificate.
tls:
  # More names and addresses at which REST and gRPC clients reach the cluster.
  extraHosts: []
  extraIPs: []
  # A secret with the keys ca.crt, tls.crt and tls.key.
  existingSecret: ""
  certManager:
    enabled: false
    # The issuer, such as {kind: ClusterIssuer, name: internal}. It must provide ca.crt. Empty: a new CA for this release.
    issuerRef: {}
    duration: 2160h

# Default seccomp profiles block io_uring, so the nodes use a slower I/O backend. files/seccomp.json allows it.
seccomp:
  # The path of a profile that you have installed, relative to the kubelet's seccomp directory.
  localhostProfile: ""
  installer:
    # Without localhostProfile, whether a DaemonSet installs the chart's profile on the hosts: true, false or auto.
    # auto: only if you have changed namespace or kubeletDirectory, or the running nodes already use that profile.
    enabled: auto
    # The DaemonSet mounts a host directory, which its namespace must allow. Empty: the namespace of the release.
    namespace: ""
    kubeletDirectory: /var/lib/kubelet
    # Any image with sh, cp, mv and sleep.
    image: docker.io/library/busybox:1.37

# The job that moves the data off the surplus nodes before a scale-down removes their pods.
scaleDown:
  timeoutSeconds: 86400

# Resources for the Prometheus Operator.
monitoring:
  # The labels by which your Prometheus selects them.
  labels: {}
  podMonitor:
    enabled: false
    # A secret whose key `token` is a token with the monitor permission.
    tokenSecret: ""
    interval: 15s
  rules:
    enabled: false

# The export of traces; see docs/operate/tracing.md. A change restarts the pods.
tracing:
  # The OTLP/HTTP URL of an OpenTelemetry collector, such as http://otel-collector.monitoring:4318. Empty: no tracing.
  endpoint: ""
  # A secret whose key `headers` has the collector's credentials, as name=value,name=value.
  headersSecret: ""
  # A secret whose key `ca.crt` verifies an https collector. Empty: the image's CA certificates.
  caSecret: ""

# Continuous backup; see docs/operate/continuous_backup.md.
backup:
  enabled: false
  # s3://BUCKET/PATH, or a directory under /backups if existingClaim is set.
  location: ""
  # A volume claim to mount at /backups. With `keep`, two pods share it, so it needs the mode ReadWriteMany.
  existingClaim: ""
  # The age public keys to encrypt to. Empty: no encryption.
  recipients: []
  baseEvery: 1d
  maxOutage: 1d
  # How far back everything stays restorable, such as 30d. Empty: no backup is ever deleted.
  keep: ""
  pruneSchedule: "17 3 * * *"
  # A secret whose key `token` is a token created with `--backup`. Empty: the admin token.
  # In a pair of sites, the token's name must start with `standby-`.
  tokenSecret: ""
  # Authenticate with a JWT of serviceAccountName instead of a secret; see jwt.serviceAccounts.
  serviceAccountToken: false
  # The AWS_* variables, or a service account that your cloud maps to a role.
  env: []
  envFrom: []
  serviceAccountName: ""
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 1Gi}

# Makes a new or demoted cluster a read-only standby of another one. On a primary that has keys, the follower waits for
# a switch, so leave it on at both sites.
standby:
  enabled: false
  # The other site's backup.location.
  location: ""
  existingClaim: ""
  # A secret whose key `key.txt` has the age private key, if the primary's backups are encrypted.
  identitySecret: ""
  # Deletes the writes that a forced promotion has left behind. Set it only until the standby is loading.
  discardData: false
  # The code from the follower's log that replaces all data with that of an unrelated or outdated archive.
  replaceData: ""
  # A secret whose key `token` is an admin token with a name that starts with `standby-`. Empty: the admin token.
  tokenSecret: ""
  # Authenticate with a JWT of serviceAccountName instead of a secret; see jwt.serviceAccounts.
  serviceAccountToken: false
  env: []
  envFrom: []
  serviceAccountName: ""
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 1Gi}
