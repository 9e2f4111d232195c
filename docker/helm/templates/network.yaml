{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "name" . }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "labels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    {{- /* A rule without ports would allow all of them. */}}
    {{- if or .Values.ports .Values.serviceMonitor.enabled }}
    - ports:
        {{- range .Values.ports }}
        - { port: {{ .port }}, protocol: {{ .protocol | default "TCP" }} }
        {{- end }}
        {{- if .Values.serviceMonitor.enabled }}
        - { port: 7480, protocol: TCP }
        {{- end }}
    {{- end }}
    {{- if .Values.cluster.enabled }}
    - from:
        - podSelector:
            matchLabels: {{- include "labels" . | nindent 14 }}
      ports: [{ port: 7444, protocol: UDP }]
    {{- end }}
{{- end }}
