# Runs toa-outbox as a native sidecar (Kubernetes 1.29 or later). It starts before the service and
# stops after it, so the service's last events are delivered too. Instances share the work at any
# Pod count, but with dozens of Pods kubernetes-shared.yaml puts less load on the database.

apiVersion: v1
kind: Secret
metadata:
  name: tea-outbox
stringData:
  mongodb: mongodb://toa-outbox:CHANGE-ME@mongodb:27017/tea?replicaSet=rs0
  amqp: amqp://toa-outbox:CHANGE-ME@rabbitmq:5672/%2f
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: tea
spec:
  replicas: 2
  selector:
    matchLabels: { app: tea }
  template:
    metadata:
      labels: { app: tea }
      annotations:
        prometheus.io/scrape: 'true'
        prometheus.io/port: '9464'
    spec:
      # Covers the service's shutdown, then the sidecar's: up to 10 s to drain, plus 1 s to release
      # the lease.
      terminationGracePeriodSeconds: 30
      # A Service named toa-outbox would inject variables such as TOA_OUTBOX_PORT, which toa-outbox
      # rejects as unknown settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      initContainers:
        - name: toa-outbox
          restartPolicy: Always # makes it a sidecar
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
          # No readinessProbe: a broker outage would mark the whole Pod unready, although the
          # service can still handle requests. Alert on /readyz or the metrics instead.
          # To size the limit for large events and several sinks, see Memory in docs/deployment.md.
          resources:
            requests: { cpu: 50m, memory: 64Mi }
            limits: { memory: 256Mi } # no CPU limit: heavy throttling can expire the lease
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: secrets, mountPath: /secrets, readOnly: true }
      containers:
        - name: tea
          image: tea:1.0.0
      volumes:
        - name: secrets
          secret: { secretName: tea-outbox, defaultMode: 0440 }
