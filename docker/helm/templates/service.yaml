{{- define "active.labels" -}}
{{ include "labels" . }}
{{- if .Values.cluster.enabled }}
weida-gateway/role: active
{{- end }}
{{- end -}}
{{- $service := .Values.service }}
{{- if .Values.ports }}
# This Service may be public, so it has only the listeners.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "name" . }}
  labels: {{- include "labels" . | nindent 4 }}
  {{- with $service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $service.type }}
  {{- if ne $service.type "ClusterIP" }}
  externalTrafficPolicy: {{ $service.externalTrafficPolicy }}
  {{- end }}
  {{- with $service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- if .Values.fleet.enabled }}
  selector: {{- include "haproxy.labels" . | nindent 4 }}
  ports:
    - { name: mqtt, port: {{ include "haproxy.port" . }}, targetPort: mqtt }
  {{- else }}
  selector: {{- include "active.labels" . | nindent 4 }}
  ports:
    {{- range .Values.ports }}
    - { name: {{ .name }}, port: {{ .port }}, protocol: {{ .protocol | default "TCP" }}, targetPort: {{ .name }} }
    {{- end }}
  {{- end }}
{{- end }}
{{- if not .Values.fleet.enabled }}
---
# The dashboard and the admin API, which must also work while the gateway is not ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "name" . }}-admin
  labels: {{- include "labels" . | nindent 4 }}
spec:
  type: ClusterIP
  publishNotReadyAddresses: true
  selector: {{- include "active.labels" . | nindent 4 }}
  ports:
    - { name: admin, port: 7480, protocol: TCP, targetPort: admin }
{{- end }}
