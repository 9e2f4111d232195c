{{- if .Values.fleet.enabled }}
{{- $haproxy := .Values.fleet.haproxy }}
{{- range $index := until (int .Values.fleet.replicas) }}
# Gives one gateway an address that outlives its pod. HAProxy resolves it only when it starts.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "name" $ }}-{{ $index }}
  labels: {{- include "labels" $ | nindent 4 }}
spec:
  # A retiring gateway is not ready, but its devices must still collect their commands.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ include "name" $ }}-{{ $index }}
  ports:
    {{- range $.Values.ports }}
    - { name: {{ .name }}, port: {{ .port }}, protocol: {{ .protocol | default "TCP" }} }
    {{- end }}
    - { name: admin, port: 7480, protocol: TCP }
---
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "name" . }}-haproxy
  labels: {{- include "haproxy.labels" . | nindent 4 }}
data:
  haproxy.cfg: | {{- include "haproxy.cfg" . | nindent 4 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "name" . }}-haproxy
  labels: {{- include "haproxy.labels" . | nindent 4 }}
spec:
  replicas: {{ $haproxy.replicas }}
  selector:
    matchLabels: {{- include "haproxy.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "haproxy.labels" . | nindent 8 }}
      annotations:
        checksum/config: {{ include "haproxy.cfg" . | sha256sum }}
    spec:
      automountServiceAccountToken: false
      {{- include "pod.common" . | nindent 6 }}
      affinity: {{- include "pod.affinity" (list . (include "haproxy.labels" .)) | nindent 8 }}
      containers:
        - name: haproxy
          image: {{ $haproxy.image | quote }}
          securityContext: {{- toYaml .Values.securityContext | nindent 12 }}
          ports:
            - { name: mqtt, containerPort: {{ include "haproxy.port" . }} }
          readinessProbe:
            tcpSocket: { port: mqtt }
          resources: {{- toYaml $haproxy.resources | nindent 12 }}
          volumeMounts:
            - { name: config, mountPath: /usr/local/etc/haproxy, readOnly: true }
            {{- if $haproxy.tlsSecret }}
            - { name: tls, mountPath: /run/secrets/tls, readOnly: true }
            {{- end }}
      volumes:
        - name: config
          configMap: { name: {{ include "name" . }}-haproxy }
        {{- if $haproxy.tlsSecret }}
        - name: tls
          secret:
            secretName: {{ $haproxy.tlsSecret }}
            defaultMode: 0440
            # HAProxy finds the key by adding `.key` to the certificate's path.
            items:
              - { key: tls.crt, path: server.pem }
              - { key: tls.key, path: server.pem.key }
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "name" . }}-haproxy
  labels: {{- include "haproxy.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "haproxy.labels" . | nindent 6 }}
{{- end }}
