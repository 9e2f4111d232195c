{{- /* The settings of every pod of the chart. */ -}}
{{- define "pod.common" -}}
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $.Values $key }}
{{ toYaml (dict $key .) }}
{{- end }}
{{- end }}
{{- end -}}

{{- /* Prefers a separate node for each pod. Takes the pods' labels. */ -}}
{{- define "antiAffinity" -}}
podAntiAffinity:
  preferredDuringSchedulingIgnoredDuringExecution:
    - weight: 100
      podAffinityTerm:
        topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels: {{- . | nindent 12 }}
{{- end -}}

{{- /* The affinity of a pod that is no gateway. Takes the root context and the pod's labels. */ -}}
{{- define "pod.affinity" -}}
{{ include "antiAffinity" (last .) }}
{{- with ((first .).Values.affinity).nodeAffinity }}
nodeAffinity: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- /* The remaining templates are what the gateways and their check have in common. */ -}}
{{- define "gateway.files" -}}
gateway.toml: {{ required "give the configuration: --set-file config=gateway.toml" .Values.config | quote }}
{{- if .Values.cluster.enabled }}
cluster.toml: | {{- include "cluster.toml" . | nindent 2 }}
{{- end }}
{{- end -}}

{{- /*
Takes the root context and the pod whose key a fleet uses. Ends with the list of mounts, so that the
caller can add more.
*/ -}}
{{- define "gateway.container" -}}
{{- $pod := last . }}
{{- with first . }}
{{- $keys := and .Values.fleet.enabled .Values.fleet.keysInSecret -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{- toYaml .Values.securityContext | nindent 2 }}
resources: {{- toYaml .Values.resources | nindent 2 }}
terminationMessagePolicy: FallbackToLogsOnError
{{- if or .Values.env .Values.cluster.enabled .Values.maintenance $keys }}
env:
  {{- if or .Values.cluster.enabled $keys }}
  - { name: WEIDA_GATEWAY_POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
  {{- end }}
  {{- if $keys }}
  - { name: WEIDA_GATEWAY__IDENTITY__KEY_FILE, value: "/run/secrets/gateway/{{ $pod }}.key" }
  {{- end }}
  {{- if .Values.cluster.enabled }}
  - { name: WEIDA_GATEWAY_PODS, value: {{ include "cluster.pods" . | quote }} }
  {{- end }}
  {{- if .Values.maintenance }}
  - { name: TMPDIR, value: /run/maintenance }
  {{- end }}
  {{- with .Values.env }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}
{{- with .Values.envFrom }}
envFrom: {{- toYaml . | nindent 2 }}
{{- end }}
volumeMounts:
  - { name: config, mountPath: /etc/weida-gateway, readOnly: true }
  {{- if .Values.secret }}
  - { name: secret, mountPath: /run/secrets/gateway, readOnly: true }
  {{- end }}
  {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}
{{- end -}}

{{- /* Takes the root context and the name of the ConfigMap. */ -}}
{{- define "gateway.volumes" -}}
{{- $values := (first .).Values -}}
- name: config
  configMap:
    name: {{ last . }}
    {{- if $values.cluster.enabled }}
    items:
      - { key: gateway.toml, path: gateway.toml }
      - { key: cluster.toml, path: conf.d/cluster.toml }
    {{- end }}
{{- with $values.secret }}
- name: secret
  secret: { secretName: {{ . }}, defaultMode: 0440 }
{{- end }}
{{- end -}}
