# Every optional part of the templates. Rendered by `make lint`.
image: { repository: toa-outbox, tag: latest }
imagePullSecrets: [{ name: registry }]
secret: { name: tea-outbox, amqpKey: '' }
config: |
  [[sink]]
  name = "hook"
  kind = "http"
  url = "https://${HOOK_HOST}/tea"
  secret_file = "/secrets/hook"
env: [{ name: HOOK_HOST, value: hooks.example }]
envFrom: [{ configMapRef: { name: tea } }]
console: { enabled: true }
metrics:
  annotations: false
  podMonitor: { enabled: true, labels: { release: prometheus } }
volumes: [{ name: events, emptyDir: {} }]
volumeMounts: [{ name: events, mountPath: /events }]
podAnnotations: { team: kitchen }
nodeSelector: { kubernetes.io/os: linux }
tolerations: [{ key: dedicated, operator: Exists }]
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels: { app.kubernetes.io/name: toa-outbox }
