apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "name" . }}
  labels: {{- include "labels" . | nindent 4 }}
data:
  gateway.toml: {{ required "give the configuration: --set-file config=gateway.toml" .Values.config | quote }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "name" . }}
  labels: {{- include "labels" . | nindent 4 }}
  annotations: {{- toYaml .Values.service.annotations | nindent 4 }}
spec:
  type: {{ .Values.service.type }}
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
---
# One replica: gateways cannot share a key or a store.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "name" . }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  replicas: 1
  serviceName: {{ include "name" . }}
  selector:
    matchLabels: {{- include "labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "labels" . | nindent 8 }}
      annotations:
        # Restarts the pod when the configuration changes.
        checksum/config: {{ .Values.config | sha256sum }}
    spec:
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      automountServiceAccountToken: false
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
            periodSeconds: 5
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
          configMap: { name: {{ include "name" . }} }
        {{- if .Values.secret }}
        - name: secret
          secret: { secretName: {{ .Values.secret }}, defaultMode: 0440 }
        {{- end }}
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
