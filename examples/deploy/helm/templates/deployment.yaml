{{- $repository := required "set image.repository to the toa-outbox image" .Values.image.repository }}
{{- $secret := required "set secret.name to a Secret with the connection strings" .Values.secret.name -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name | quote }}
  labels:
    {{- include "toa-outbox.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicaCount }}
  selector:
    matchLabels:
      {{- include "toa-outbox.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "toa-outbox.labels" . | nindent 8 }}
      annotations:
        # The configuration file is read only at startup.
        checksum/config: {{ .Values.config | toString | sha256sum | quote }}
        {{- if .Values.metrics.annotations }}
        prometheus.io/scrape: 'true'
        prometheus.io/port: '9464'
        {{- end }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      automountServiceAccountToken: false
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $key := list "serviceAccountName" "imagePullSecrets" "nodeSelector" "tolerations" "affinity" }}
      {{- with get $.Values $key }}
      {{ $key }}:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
      containers:
        - name: toa-outbox
          image: "{{ $repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [run, --listen, '0.0.0.0:9464', --log-format, {{ .Values.logFormat | quote }}]
          # Variables instead of flags, so that commands run with `kubectl exec` inherit them.
          env:
            - { name: TOA_OUTBOX_CONFIG, value: /etc/toa-outbox/toa-outbox.toml }
            - { name: TMPDIR, value: /scratch }
            - { name: TOA_OUTBOX_STORE_FILE, value: /secrets/{{ .Values.secret.mongodbKey }} }
            {{- with .Values.secret.amqpKey }}
            - { name: TOA_OUTBOX_AMQP_FILE, value: /secrets/{{ . }} }
            {{- end }}
            {{- if .Values.console.enabled }}
            - { name: TOA_OUTBOX_CONSOLE_TOKENS, value: /secrets/{{ .Values.console.tokensKey }} }
            {{- end }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - { name: http, containerPort: 9464 }
          {{- range $key := list "envFrom" "livenessProbe" "readinessProbe" "resources" "securityContext" }}
          {{- with get $.Values $key }}
          {{ $key }}:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- end }}
          volumeMounts:
            - { name: config, mountPath: /etc/toa-outbox, readOnly: true }
            - { name: secrets, mountPath: /secrets, readOnly: true }
            # A large replay or discard keeps its list of rows in a temporary file.
            - { name: scratch, mountPath: /scratch }
            {{- with .Values.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: { name: {{ .Release.Name | quote }} }
        - name: secrets
          secret: { secretName: {{ $secret | quote }}, defaultMode: 0440 }
        - name: scratch
          emptyDir: {}
        {{- with .Values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
