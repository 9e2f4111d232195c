{{- $cluster := .Values.cluster.enabled }}
{{- $fleet := .Values.fleet.enabled }}
{{- if and $cluster $fleet }}
{{- fail "set only one of `cluster.enabled` and `fleet.enabled`" }}
{{- end }}
{{- if and $cluster (not .Values.secret) }}
{{- fail "a cluster needs `secret`: a Secret with the gateways' identity.key" }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "name" . }}
  labels: {{- include "labels" . | nindent 4 }}
data:
  gateway.toml: {{ required "give the configuration: --set-file config=gateway.toml" .Values.config | quote }}
  {{- if $cluster }}
  cluster.toml: | {{- include "cluster.toml" . | nindent 4 }}
  {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "name" . }}
  labels: {{- include "labels" . | nindent 4 }}
  annotations: {{- toYaml .Values.service.annotations | nindent 4 }}
spec:
  type: {{ .Values.service.type }}
  {{- if $fleet }}
  selector: {{- include "haproxy.labels" . | nindent 4 }}
  ports:
    - { name: mqtt, port: {{ include "haproxy.port" . }}, targetPort: mqtt }
  {{- else }}
  selector: {{- include "labels" . | nindent 4 }}
  ports:
    {{- range .Values.ports }}
    - name: {{ .name }}
      port: {{ .port }}
      protocol: {{ .protocol }}
      targetPort: {{ .name }}
    {{- end }}
    - name: admin
      port: 7480
      protocol: TCP
      targetPort: admin
  {{- end }}
---
apiVersion: apps/v1
kind: {{ ternary "Deployment" "StatefulSet" $cluster }}
metadata:
  name: {{ include "name" . }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  {{- if $fleet }}
  replicas: {{ .Values.fleet.replicas }}
  serviceName: {{ include "name" . }}
  # A gateway that is not ready must not keep the others from starting.
  podManagementPolicy: Parallel
  {{- else if not $cluster }}
  replicas: 1
  serviceName: {{ include "name" . }}
  {{- else }}
  replicas: {{ .Values.cluster.replicas }}
  # A standby is never ready, so an update cannot wait for one. It replaces all pods at once, and
  # the old ones keep serving in their preStop hook while the new ones start.
  strategy:
    rollingUpdate: { maxSurge: 100%, maxUnavailable: 100% }
  {{- end }}
  selector:
    matchLabels: {{- include "labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "labels" . | nindent 8 }}
      annotations:
        # Restarts the pod when the configuration changes.
        checksum/config: {{ .Values.config | sha256sum }}
        {{- if $cluster }}
        checksum/cluster: {{ include "cluster.toml" . | sha256sum }}
        {{- end }}
    spec:
      terminationGracePeriodSeconds: {{ add .Values.terminationGracePeriodSeconds (ternary 30 0 $cluster) }}
      automountServiceAccountToken: false
      {{- if or $cluster $fleet }}
      affinity: {{- include "antiAffinity" (include "labels" .) | nindent 8 }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: gateway
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          ports:
            {{- range .Values.ports }}
            - { name: {{ .name }}, containerPort: {{ .port }}, protocol: {{ .protocol }} }
            {{- end }}
            - { name: admin, containerPort: 7480, protocol: TCP }
          {{- if $cluster }}
          lifecycle:
            preStop: { sleep: { seconds: 30 } }
          {{- end }}
          # Exec probes allow the admin address to stay on loopback.
          startupProbe:
            exec: { command: [/weida-gateway, status, --live] }
            periodSeconds: 2
            failureThreshold: 30
          livenessProbe:
            exec: { command: [/weida-gateway, status, --live] }
            periodSeconds: 10
            timeoutSeconds: 3
          readinessProbe:
            exec: { command: [/weida-gateway, status, --ready] }
            periodSeconds: {{ ternary 1 5 $cluster }}
            timeoutSeconds: 3
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - { name: config, mountPath: /etc/weida-gateway, readOnly: true }
            - { name: data, mountPath: /var/lib/weida-gateway }
            {{- if .Values.secret }}
            - { name: secret, mountPath: /run/secrets/gateway, readOnly: true }
            {{- end }}
      volumes:
        - name: config
          {{- if $cluster }}
          configMap:
            name: {{ include "name" . }}
            items:
              - { key: gateway.toml, path: gateway.toml }
              - { key: cluster.toml, path: conf.d/cluster.toml }
        # A gateway rebuilds its copy of the store from JetStream at every start.
        - name: data
          emptyDir: {}
          {{- else }}
          configMap: { name: {{ include "name" . }} }
          {{- end }}
        {{- if .Values.secret }}
        - name: secret
          secret: { secretName: {{ .Values.secret }}, defaultMode: 0440 }
        {{- end }}
  {{- if not $cluster }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
  {{- end }}
