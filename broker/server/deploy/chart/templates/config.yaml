# A Secret, because the URL of a bridge can contain a password.
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}-config
  labels: {{- include "corriere.labels" . | nindent 4 }}
data:
  broker.toml: {{ .Values.config | b64enc | quote }}
