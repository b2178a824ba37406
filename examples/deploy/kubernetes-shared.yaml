# Runs toa-outbox as its own Deployment for all services that share a database, with two instances
# for availability. Uses the Secret from kubernetes.yaml.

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
      terminationGracePeriodSeconds: 30 # up to 10 s to drain, plus 1 s to release the lease
      # A Service named toa-outbox would inject variables such as TOA_OUTBOX_PORT, which toa-outbox
      # rejects as unknown settings.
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
          # Halts a rolling update if the new Pod cannot reach the broker or the database.
          readinessProbe:
            httpGet: { path: /readyz, port: outbox }
            periodSeconds: 5
          # To size the limit for large events and several sinks, see Memory in docs/deployment.md.
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            limits: { memory: 256Mi } # no CPU limit: heavy throttling can expire the lease
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: secrets, mountPath: /secrets, readOnly: true }
      volumes:
        - name: secrets
          secret: { secretName: tea-outbox, defaultMode: 0440 }
