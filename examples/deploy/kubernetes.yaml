# A service with toa-outbox beside it. For Kubernetes 1.29 or later, where a sidecar starts before its service and ends
# after it: the last rows are published too. Replicas share the work, so there may be as many as the service needs;
# where that is dozens, kubernetes-shared.yaml costs the database less.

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
      # The service's own stop, and then the sidecar's: 10 s at most to drain, and a second to leave.
      terminationGracePeriodSeconds: 30
      # A Service called toa-outbox would put TOA_OUTBOX_PORT and the like into the environment, and a setting that
      # does not exist is refused.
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
          # No readinessProbe: a Pod is ready when all its containers are, and a broker that is away would keep clients
          # from a service that can work without it. Let an alert look at /readyz, or at the metrics.
          # For events of more than 50 KB, set TOA_OUTBOX_MAX_IN_FLIGHT to 200, or give it more memory.
          resources:
            requests: { cpu: 50m, memory: 64Mi }
            limits: { memory: 256Mi } # no limit of CPU: whoever is throttled for seconds loses its lanes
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
