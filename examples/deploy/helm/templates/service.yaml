{{- if .Values.console.enabled -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name | quote }}
  labels:
    {{- include "toa-outbox.labels" . | nindent 4 }}
spec:
  # The Pods are unready during a broker outage, which is when the console is needed.
  publishNotReadyAddresses: true
  # A login is valid only on the instance that created it. An Ingress needs its own affinity.
  sessionAffinity: ClientIP
  selector:
    {{- include "toa-outbox.selector" . | nindent 4 }}
  ports:
    - { name: http, port: 9464, targetPort: http }
{{- end }}
