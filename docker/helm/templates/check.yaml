{{- /* No Service selects these labels. */ -}}
{{- define "check.labels" -}}
app.kubernetes.io/name: weida-gateway-check
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}
{{- $name := printf "%s-check" (include "name" .) -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "check.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data: {{- include "gateway.files" . | nindent 2 }}
---
# Checks the new image, configuration and secrets before an upgrade changes anything.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels: {{- include "check.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # Ends a pod whose image or Secret does not exist.
  activeDeadlineSeconds: 600
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels: {{- include "check.labels" . | nindent 8 }}
        {{- with .Values.check.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with merge (dict) (.Values.check.podAnnotations | default dict) (.Values.podAnnotations | default dict) }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      restartPolicy: Never
      {{- /* An account that this upgrade creates does not exist yet. */}}
      {{- $account := include "account.name" . }}
      {{- if or (not .Values.serviceAccount.create) (lookup "v1" "ServiceAccount" .Release.Namespace $account) }}
      serviceAccountName: {{ $account }}
      {{- end }}
      # The configuration may name the token's file.
      automountServiceAccountToken: {{ .Values.cluster.enabled }}
      {{- include "pod.common" . | nindent 6 }}
      {{- with (.Values.affinity).nodeAffinity }}
      affinity:
        nodeAffinity: {{- toYaml . | nindent 10 }}
      {{- end }}
      containers:
        - name: check
          args: [check]
          {{- $newest := printf "%s-%d" (include "name" .) (sub .Values.fleet.replicas 1 | max 0) }}
          {{- include "gateway.container" (list . $newest) | nindent 10 }}
      volumes: {{- include "gateway.volumes" (list . $name) | nindent 8 }}
        {{- range .Values.extraVolumes }}
        {{- if and .persistentVolumeClaim (not .persistentVolumeClaim.readOnly) }}
        # The running gateway has this claim.
        - { name: {{ .name }}, emptyDir: {} }
        {{- else }}{{ toYaml (list .) | nindent 8 }}{{ end }}
        {{- end }}
