# toa-outbox in Pods of its own, for all services that share a database: two replicas, so that one can be missing.
# The Secret is that of kubernetes.yaml.

apiVersion: apps/v1
kind: Deployment
metadata:
  name: tea-outbox
spec:
  replicas: 2
  selector:
    matchLabels: { app: tea-outbox }
  template:
    metadata:
      labels: { app: tea-outbox }
      annotations:
        prometheus.io/scrape: 'true'
        prometheus.io/port: '9464'
    spec:
      terminationGracePeriodSeconds: 30 # 10 s at most to drain, and a second to leave
      # A Service called toa-outbox would put TOA_OUTBOX_PORT and the like into the environment, and a setting that
      # does not exist is refused.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: toa-outbox
          image: toa-outbox:0.1.0
          args: [run, --listen, '0.0.0.0:9464']
          env:
            - { name: TOA_OUTBOX_MONGODB_FILE, value: /secrets/mongodb }
            - { name: TOA_OUTBOX_AMQP_FILE, value: /secrets/amqp }
            - { name: TOA_OUTBOX_LOG_FORMAT, value: json }
          ports:
            - { name: outbox, containerPort: 9464 }
          livenessProbe:
            httpGet: { path: /livez, port: outbox }
            periodSeconds: 10
            failureThreshold: 3
          # A rolling update waits for it, and stops where the new one cannot reach the broker or the database.
          readinessProbe:
            httpGet: { path: /readyz, port: outbox }
            periodSeconds: 5
          # For events of more than 50 KB, set TOA_OUTBOX_MAX_IN_FLIGHT to 200, or give it more memory.
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            limits: { memory: 256Mi } # no limit of CPU: whoever is throttled for seconds loses its lanes
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: secrets, mountPath: /secrets, readOnly: true }
      volumes:
        - name: secrets
          secret: { secretName: tea-outbox, defaultMode: 0440 }
