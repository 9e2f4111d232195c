{{- define "haproxy.labels" -}}
app.kubernetes.io/name: weida-gateway-haproxy
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}
{{- define "haproxy.port" -}}
{{ if .Values.fleet.haproxy.tlsSecret }}8883{{ else }}1883{{ end }}
{{- end -}}
{{- define "haproxy.cfg" -}}
{{- $port := "" }}
{{- range .Values.ports }}
{{- if eq .name "mqtt" }}{{ $port = .port }}{{ end }}
{{- end }}
{{- $_ := required "a fleet needs an entry named `mqtt` in `ports`" $port -}}
global
    # Each device takes two file descriptors. With `maxconn`, HAProxy would not start on a node that
    # allows fewer.
    fd-hard-limit {{ mul 2 .Values.fleet.haproxy.maxConnections | add 1000 }}

listen mqtt
    bind :{{ include "haproxy.port" . }}
    {{- if .Values.fleet.haproxy.tlsSecret }} ssl crt /run/secrets/tls/server.pem{{ end }}
    mode tcp
    timeout connect 2s
    # Longer than the devices' keep-alive.
    timeout client 1h
    timeout server 1h

    tcp-request inspect-delay 10s
    tcp-request content reject unless { req.payload(0,0),mqtt_is_valid }
    tcp-request content set-var(sess.client_id) req.payload(0,0),mqtt_field_value(connect,client_identifier)
    balance hash var(sess.client_id)
    hash-type consistent

    # Do not add `check`, `resolvers` or `option redispatch`. While a gateway is down, each of them
    # sends its devices to another gateway, which does not have their queued commands.
    #
    # `id` and `weight` decide which devices a gateway gets, so never change them. A high weight
    # divides the devices more evenly.
    {{- range $index := until (int .Values.fleet.replicas) }}
    server gateway-{{ $index }} {{ include "name" $ }}-{{ $index }}:{{ $port }} id {{ add1 $index }} weight 100
    {{- end }}
{{- end -}}
