{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "account.name" . }}
  labels: {{- include "labels" . | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
{{- if .Values.cluster.enabled }}
{{- if eq (include "account.name" .) "default" }}
{{- fail "a cluster needs its own service account: set `serviceAccount.name`" }}
{{- end }}
---
# Lets the gateways move the label by which the Service selects the active one.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "name" . }}
  labels: {{- include "labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [pods]
    resourceNames: [{{ include "cluster.pods" . }}]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "name" . }}
  labels: {{- include "labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ include "name" . }} }
subjects:
  - { kind: ServiceAccount, name: {{ include "account.name" . }}, namespace: {{ .Release.Namespace | quote }} }
{{- end }}
