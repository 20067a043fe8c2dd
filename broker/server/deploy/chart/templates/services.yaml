apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "corriere.labels" . | nindent 4 }}
spec:
  type: {{ .Values.serviceType }}
  {{- if include "corriere.isCluster" . }}
  # The leader writes the selector. The chart has none, so that an upgrade leaves it alone.
  publishNotReadyAddresses: true
  {{- else }}
  selector: {{- include "corriere.labels" . | nindent 4 }}
  {{- end }}
  ports:
    - { name: clients, port: 61616 }
    - { name: admin, port: 8161 }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-members
  labels: {{- include "corriere.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # The members must find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector: {{- include "corriere.labels" . | nindent 4 }}
  ports:
    - { name: clients, port: 61616 }
    - { name: admin, port: 8161 }
    - { name: management, port: 9464 }
    - { name: replication, port: 61620 }
