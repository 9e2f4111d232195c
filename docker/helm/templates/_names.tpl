{{- define "labels" -}}
app.kubernetes.io/name: weida-gateway
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}
{{- define "name" -}}
{{ printf "%s-weida-gateway" .Release.Name | trunc 52 | trimSuffix "-" }}
{{- end -}}
{{- define "nats.labels" -}}
app.kubernetes.io/name: weida-gateway-nats
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}
{{- define "nats.name" -}}
{{ include "name" . | trunc 47 | trimSuffix "-" }}-nats
{{- end -}}
{{- /* The URLs of the bundled servers, as a list. Takes the root context and a port. */ -}}
{{- define "nats.urls" -}}
{{- $name := include "nats.name" (first .) -}}
[{{ range $index := until 3 }}{{ if $index }}, {{ end }}"nats://{{ $name }}-{{ $index }}.{{ $name }}:{{ last $ }}"{{ end }}]
{{- end -}}
{{- define "account.name" -}}
{{ .Values.serviceAccount.name | default (ternary (include "name" .) "default" .Values.serviceAccount.create) }}
{{- end -}}
{{- /* The names of a cluster's pods, with commas between them. */ -}}
{{- define "cluster.pods" -}}
{{ range $index := until (int .Values.cluster.replicas) }}{{ if $index }},{{ end }}{{ include "name" $ }}-{{ $index }}{{ end }}
{{- end -}}
{{- define "cluster.toml" -}}
[cluster]
name = {{ .Values.cluster.name | default .Release.Name | replace "." "-" | quote }}
broker = {{ .Values.cluster.broker | default "cluster-store" | quote }}
bind = "0.0.0.0:7444"

[identity]
key_file = "/run/secrets/gateway/identity.key"
{{- if not .Values.cluster.broker }}

[[broker]]
name = "cluster-store"
url = {{ include "nats.urls" (list . 4222) }}
nats.sync_always = true
{{- end }}
{{- end -}}
