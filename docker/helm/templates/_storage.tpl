{{- /* Takes the root context and a size. */ -}}
{{- define "storage.claim" -}}
- metadata:
    name: data
  spec:
    accessModes: [ReadWriteOnce]
    {{- with (first .).Values.storage.className }}
    storageClassName: {{ . }}
    {{- end }}
    resources:
      requests:
        storage: {{ last . }}
{{- end -}}

{{- /*
Records the claim of a StatefulSet, and refuses to change it. Kubernetes refuses that too, but only
after Helm has changed the other objects. Takes the root context, the name, and the size if any.
*/ -}}
{{- define "storage.annotation" -}}
{{- $root := first . }}
{{- $name := index . 1 }}
{{- $new := "none" }}
{{- with last . }}{{ $new = list . $root.Values.storage.className | compact | join " " }}{{ end }}
{{- $old := lookup "apps/v1" "StatefulSet" $root.Release.Namespace $name | dig "metadata" "annotations" "weida-gateway/storage" $new }}
{{- if ne $old $new }}
{{- fail (printf "the volume of StatefulSet %s cannot change from %q to %q in place; see docs/operations/kubernetes.md" $name $old $new) }}
{{- end -}}
weida-gateway/storage: {{ quote $new }}
{{- end -}}
