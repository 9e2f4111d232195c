{{- $cluster := .Values.cluster.enabled }}
{{- $fleet := .Values.fleet.enabled }}
{{- if and $cluster $fleet }}
{{- fail "set only one of `cluster.enabled` and `fleet.enabled`" }}
{{- end }}
{{- if and $cluster (not .Values.secret) }}
{{- fail "a cluster needs `secret`: a Secret with the gateways' identity.key" }}
{{- end }}
{{- /* The schema must allow `global`, which Helm passes to every subchart. */}}
{{- if and .Chart.IsRoot .Values.global }}
{{- fail "the chart reads no `global` values" }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "name" . }}
  labels: {{- include "labels" . | nindent 4 }}
data: {{- include "gateway.files" . | nindent 2 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "name" . }}
  labels: {{- include "labels" . | nindent 4 }}
  annotations:
    {{- include "storage.annotation" (list . (include "name" .) (ternary "" .Values.storage.size $cluster)) | nindent 4 }}
spec:
  replicas: {{ if $fleet }}{{ .Values.fleet.replicas }}{{ else if $cluster }}{{ .Values.cluster.replicas }}{{ else }}1{{ end }}
  serviceName: {{ include "name" . }}
  # With the default policy, a rollback would wait for the broken pod to become ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "labels" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        # Restarts the pod when the configuration changes.
        checksum/config: {{ include "gateway.files" . | sha256sum }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      serviceAccountName: {{ include "account.name" . }}
      automountServiceAccountToken: {{ $cluster }}
      {{- include "pod.common" . | nindent 6 }}
      {{- $affinity := .Values.affinity | default dict }}
      {{- if and (or $cluster $fleet) (not (hasKey $affinity "podAntiAffinity")) }}
      {{- $affinity = merge (include "antiAffinity" (include "labels" .) | fromYaml) $affinity }}
      {{- end }}
      {{- with $affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: gateway
          {{- include "gateway.container" (list . "$(WEIDA_GATEWAY_POD)") | nindent 10 }}
            - { name: data, mountPath: /var/lib/weida-gateway }
          {{- if .Values.maintenance }}
            - { name: maintenance, mountPath: /run/maintenance }
          args: [idle]
          {{- else }}
          # Exec probes allow the admin address to stay on loopback. On a busy node, starting one
          # can take seconds.
          startupProbe:
            exec: { command: [/weida-gateway, status, --live] }
            periodSeconds: 1
            timeoutSeconds: 10
            failureThreshold: 120
          livenessProbe:
            exec: { command: [/weida-gateway, status, --live] }
            periodSeconds: 10
            timeoutSeconds: 10
          readinessProbe:
            exec: { command: [/weida-gateway, status, --available] }
            periodSeconds: {{ ternary 2 5 $cluster }}
            timeoutSeconds: 10
            {{- if $cluster }}
            # A standby stays ready while it takes over, so that clients wait only for its label.
            failureThreshold: 5
            {{- end }}
          {{- end }}
          ports:
            {{- range .Values.ports }}
            - { name: {{ .name }}, containerPort: {{ .port }}, protocol: {{ .protocol | default "TCP" }} }
            {{- end }}
            - { name: admin, containerPort: 7480, protocol: TCP }
      volumes: {{- include "gateway.volumes" (list . (include "name" .)) | nindent 8 }}
        {{- if $cluster }}
        # A gateway rebuilds its copy of the store from JetStream at every start.
        - { name: data, emptyDir: {} }
        {{- end }}
        {{- if .Values.maintenance }}
        - { name: maintenance, emptyDir: {} }
        {{- end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  {{- if not $cluster }}
  volumeClaimTemplates: {{- include "storage.claim" (list . .Values.storage.size) | nindent 4 }}
  {{- end }}
{{- if or $cluster $fleet }}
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
