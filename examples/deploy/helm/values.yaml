# Instances share the work, and take over from one that fails.
replicaCount: 2

image:
  # Required when installing from a checkout. A released chart defaults to the released image.
  repository: ''
  # Defaults to the chart's appVersion.
  tag: ''
  pullPolicy: IfNotPresent
imagePullSecrets: []

# An existing Secret. Each of its keys is mounted as /secrets/KEY, so `config` can refer to further
# keys, such as a webhook's signing secret, a Kafka password or a NATS credentials file.
secret:
  # Required.
  name: ''
  # The key that holds the MongoDB connection string.
  mongodbKey: mongodb
  # The key that holds the RabbitMQ URIs of the default sink. Set it to '' for no default sink,
  # for example if `config` has only Kafka or NATS sinks.
  amqpKey: amqp

# The contents of toa-outbox.toml: --set-file config=toa-outbox.toml. It is stored in a ConfigMap,
# so keep credentials out of it. A change restarts the Pods. If empty, every outbox in the database
# is relayed to the default sink.
config: ''

# `json` or `text`.
logFormat: json

# Additional container environment, for example for ${NAME} in `config`.
env: []
envFrom: []

console:
  # Loads the console tokens and creates a Service named after the release. Without tokens, the
  # console refuses every request.
  enabled: false
  # The key of the Secret that holds the token file.
  tokensKey: tokens

# Metrics are always served on port 9464. These values configure how Prometheus discovers them.
metrics:
  # Adds the prometheus.io/scrape and prometheus.io/port annotations to the Pods.
  annotations: true
  podMonitor:
    # Creates a PodMonitor. Requires the Prometheus Operator.
    enabled: false
    # Labels that the Prometheus resource selects PodMonitors by.
    labels: {}

# To size the memory limit for large events and several sinks, see Memory in docs/operations/deployment.md.
# Do not set a CPU limit: an instance that is throttled for a few seconds loses its lease.
resources:
  requests: { cpu: 100m, memory: 64Mi }
  limits: { memory: 256Mi }

# Shutdown takes up to 10 s to drain, plus 1 s to release the lease.
terminationGracePeriodSeconds: 30

# Fails only if a background task has died, not during an outage.
livenessProbe:
  httpGet: { path: /livez, port: http }
  periodSeconds: 10
  failureThreshold: 3

# Halts a rolling update if the new Pod cannot reach the database or a broker.
readinessProbe:
  httpGet: { path: /readyz, port: http }
  periodSeconds: 5

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  # Makes the Secret readable.
  fsGroup: 65532
  seccompProfile: { type: RuntimeDefault }

securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }

# Additional volumes, for example for certificates or a `file` sink.
volumes: []
volumeMounts: []

# Passed to the Pod unchanged.
podAnnotations: {}
# An existing ServiceAccount, such as one with an IAM role for an SQS or SNS sink.
serviceAccountName: ''
nodeSelector: {}
tolerations: []
affinity: {}
