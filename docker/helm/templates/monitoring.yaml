{{- if .Values.serviceMonitor.enabled }}
# Lists every gateway once, including the standbys.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "name" . }}-metrics
  labels: {{- include "labels" . | nindent 4 }}
    app.kubernetes.io/component: metrics
spec:
  clusterIP: None
  type: ClusterIP
  publishNotReadyAddresses: true
  selector: {{- include "labels" . | nindent 4 }}
  ports:
    - { name: admin, port: 7480, protocol: TCP, targetPort: admin }
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "name" . }}
  labels: {{- include "labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  # The alert rules expect this job name.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "labels" . | nindent 6 }}
      app.kubernetes.io/component: metrics
  endpoints:
    - port: admin
      {{- with .Values.serviceMonitor.tokenSecret }}{{ if .name }}
      authorization:
        credentials: { name: {{ quote .name }}, key: {{ quote (.key | default "admin_token") }} }
      {{- end }}{{ end }}
{{- end }}
{{- if .Values.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "name" . }}
  labels: {{- include "labels" . | nindent 4 }}
    {{- with .Values.prometheusRule.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec: {{- .Files.Get "alerts.yml" | nindent 2 }}
{{- end }}
