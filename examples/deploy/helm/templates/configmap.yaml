apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name | quote }}
  labels:
    {{- include "toa-outbox.labels" . | nindent 4 }}
data:
  {{- if not (kindIs "string" .Values.config) }}
  {{- fail "config must be a string of TOML; pass --set-file config=toa-outbox.toml" }}
  {{- end }}
  toa-outbox.toml: {{ .Values.config | quote }}
