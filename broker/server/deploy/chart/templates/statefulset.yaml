{{- $name := .Release.Name }}
{{- $isCluster := include "corriere.isCluster" . }}
{{- $domain := include "corriere.domain" . }}
{{- $image := required "set `image` to an image built from broker/server/deploy/Dockerfile" .Values.image }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if not (has (int .spec.replicas) (list 0 (int $.Values.replicas))) }}
{{- fail "`replicas` cannot be changed; install a second release, and move the messages with `corriere export`" }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "corriere.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-members
  # A cluster forms only when all members run. Upgrades still replace one pod at a time.
  podManagementPolicy: Parallel
  updateStrategy: { type: RollingUpdate }
  selector:
    matchLabels: {{- include "corriere.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "corriere.labels" . | nindent 8 }}
      annotations:
        checksum/config: {{ .Values.config | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      # A Service named `corriere` would define variables that look like misspelt settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 90
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      {{- if $isCluster }}
      serviceAccountName: {{ $name }}
      {{- if .Values.spreadBy }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ .Values.spreadBy }}
              labelSelector:
                matchLabels: {{- include "corriere.labels" . | nindent 18 }}
      {{- end }}
      {{- end }}
      containers:
        - name: broker
          image: {{ $image | quote }}
          command: [corriere, broker, --json]
          env:
            - { name: CORRIERE_CONFIG, value: /etc/corriere/config/broker.toml }
            - { name: CORRIERE__BROKER__DATA_DIRECTORY, value: /var/lib/corriere }
            - { name: CORRIERE__BROKER__USERS_FILE, value: /etc/corriere/users/users.toml }
            - { name: CORRIERE__BROKER__MEMORY_LIMIT, value: {{ .Values.memoryLimit | quote }} }
            - { name: CORRIERE__BROKER__STORE__STORE_LIMIT, value: {{ .Values.storeLimit | quote }} }
            - { name: CORRIERE__MANAGEMENT__LISTEN, value: "0.0.0.0:9464" }
            {{- if .Values.tlsSecret }}
            - { name: CORRIERE__BROKER__LISTEN, value: "auto+ssl://0.0.0.0:61616" }
            - { name: CORRIERE__BROKER__ADMIN, value: "https://0.0.0.0:8161" }
            - { name: CORRIERE__BROKER__TLS__CERTIFICATE, value: /etc/corriere/tls/tls.crt }
            - { name: CORRIERE__BROKER__TLS__PRIVATE_KEY, value: /etc/corriere/tls/tls.key }
            {{- else }}
            - { name: CORRIERE__BROKER__LISTEN, value: "auto://0.0.0.0:61616" }
            - { name: CORRIERE__BROKER__ADMIN, value: "0.0.0.0:8161" }
            {{- end }}
            {{- if $isCluster }}
            {{- $members := list }}
            {{- range until (int .Values.replicas) }}
            {{- $members = append $members (printf "%s-%d=%s-%d.%s:61620" $name . $name . $domain) }}
            {{- end }}
            - name: CORRIERE__BROKER__REPLICATION__NODE
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - { name: CORRIERE__BROKER__REPLICATION__MEMBERS, value: {{ join "," $members | quote }} }
            - { name: CORRIERE__BROKER__REPLICATION__LISTEN, value: "0.0.0.0:61620" }
            - { name: CORRIERE__BROKER__REPLICATION__CERTIFICATE, value: /etc/corriere/cluster/tls.crt }
            - { name: CORRIERE__BROKER__REPLICATION__PRIVATE_KEY, value: /etc/corriere/cluster/tls.key }
            - { name: CORRIERE__BROKER__REPLICATION__CA, value: /etc/corriere/cluster/ca.crt }
            {{- end }}
          ports:
            - { name: clients, containerPort: 61616 }
            - { name: admin, containerPort: 8161 }
            - { name: management, containerPort: 9464 }
          # Allows an hour for the recovery of a large backlog.
          startupProbe:
            httpGet: { path: /health/live, port: 9464 }
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet: { path: /health/live, port: 9464 }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            {{- if $isCluster }}
            # Succeeds once this member has caught up. Exit code 3 means that only another member
            # has not.
            exec:
              command:
                - sh
                - -c
                - corriere cluster status --address "$CORRIERE__BROKER__REPLICATION__NODE.{{ $domain }}:61620" || [ $? -eq 3 ]
            {{- else }}
            httpGet: { path: /health/ready, port: 9464 }
            {{- end }}
            periodSeconds: 5
            timeoutSeconds: 15
          resources: {{ toJson .Values.resources }}
          securityContext: {{- include "corriere.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/corriere }
            - { name: config, mountPath: /etc/corriere/config }
            - { name: users, mountPath: /etc/corriere/users }
            {{- if .Values.tlsSecret }}
            - { name: tls, mountPath: /etc/corriere/tls }
            {{- end }}
            {{- if $isCluster }}
            - { name: cluster, mountPath: /etc/corriere/cluster }
        - name: announce-leader
          image: {{ $image | quote }}
          command:
            - sh
            - -c
            - {{ .Files.Get "files/announce-leader.sh" | quote }}
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - { name: NAMESPACE, value: {{ .Release.Namespace | quote }} }
            - { name: SERVICE, value: {{ $name | quote }} }
          resources:
            requests: { cpu: 20m, memory: 16Mi }
          securityContext: {{- include "corriere.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - { name: account, mountPath: /etc/corriere/account }
            {{- end }}
      volumes:
        - name: config
          secret: { secretName: {{ $name }}-config }
        - name: users
          secret: { secretName: {{ required "set `usersSecret` to a Secret with the key users.toml" .Values.usersSecret | quote }} }
        {{- if .Values.tlsSecret }}
        - name: tls
          secret: { secretName: {{ .Values.tlsSecret | quote }} }
        {{- end }}
        {{- if $isCluster }}
        - name: cluster
          secret: { secretName: {{ .Values.clusterSecret | default (printf "%s-cluster" $name) | quote }} }
        - name: account
          projected:
            sources:
              - serviceAccountToken: { path: token }
              - configMap: { name: kube-root-ca.crt }
        {{- end }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.volumeSize | quote }} }
