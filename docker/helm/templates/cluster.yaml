{{- if .Values.cluster.enabled }}
{{- $_ := required "a cluster needs `secret`: a Secret with the gateways' identity.key" .Values.secret }}
# Resolves to the address of every ready gateway, for clients that try each in turn.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "name" . }}-pods
  labels: {{- include "labels" . | nindent 4 }}
spec:
  clusterIP: None
  selector: {{- include "labels" . | nindent 4 }}
{{- /* With one shard only one pod is ever ready, so a budget would block every eviction. */}}
{{- if gt (int .Values.cluster.shards) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "name" . }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "labels" . | nindent 6 }}
{{- end }}
{{- end }}
