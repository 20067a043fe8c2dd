{{- define "corriere.labels" -}}
app.kubernetes.io/name: corriere
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Expands to nothing for a single broker. */}}
{{- define "corriere.isCluster" -}}
{{ if gt (int .Values.replicas) 1 }}true{{ end }}
{{- end }}

{{/* The DNS domain in which each pod has its name. */}}
{{- define "corriere.domain" -}}
{{ .Release.Name }}-members.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "corriere.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: { drop: [ALL] }
{{- end }}
