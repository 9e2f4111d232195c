{{- if and .Values.cluster.enabled (not .Values.cluster.broker) }}
{{- $nats := .Values.cluster.nats }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "nats.name" . }}
  labels: {{- include "nats.labels" . | nindent 4 }}
data:
  nats.conf: |
    http_port: 8222
    jetstream { store_dir: /data, sync_interval: always }
    cluster {
      name: weida
      port: 6222
      routes: {{ include "nats.urls" (list . 6222) }}
      no_advertise: true
    }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "nats.name" . }}
  labels: {{- include "nats.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # The servers become ready only after they have found each other.
  publishNotReadyAddresses: true
  selector: {{- include "nats.labels" . | nindent 4 }}
  ports:
    - { name: nats, port: 4222 }
    - { name: routes, port: 6222 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "nats.name" . }}
  labels: {{- include "nats.labels" . | nindent 4 }}
  annotations: {{- include "storage.annotation" (list . (include "nats.name" .) $nats.storageSize) | nindent 4 }}
spec:
  replicas: 3
  serviceName: {{ include "nats.name" . }}
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "nats.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "nats.labels" . | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      {{- include "pod.common" . | nindent 6 }}
      affinity: {{- include "pod.affinity" (list . (include "nats.labels" .)) | nindent 8 }}
      containers:
        - name: nats
          image: {{ $nats.image | quote }}
          args: [--config, /etc/nats/nats.conf, --name, $(POD_NAME)]
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
          securityContext: {{- toYaml .Values.securityContext | nindent 12 }}
          # Succeeds once the streams have caught up, so that an update keeps the quorum.
          readinessProbe:
            httpGet: { path: /healthz, port: 8222 }
            timeoutSeconds: 5
          livenessProbe:
            httpGet: { path: "/healthz?js-enabled-only=true", port: 8222 }
            periodSeconds: 30
            timeoutSeconds: 5
          resources: {{- toYaml $nats.resources | nindent 12 }}
          volumeMounts:
            - { name: config, mountPath: /etc/nats, readOnly: true }
            - { name: data, mountPath: /data }
      volumes:
        - name: config
          configMap: { name: {{ include "nats.name" . }} }
  volumeClaimTemplates: {{- include "storage.claim" (list . $nats.storageSize) | nindent 4 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "nats.name" . }}
  labels: {{- include "nats.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "nats.labels" . | nindent 6 }}
---
# The servers require no login, so only the gateways may reach them.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "nats.name" . }}
  labels: {{- include "nats.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "nats.labels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "labels" . | nindent 14 }}
      ports: [{ port: 4222 }]
    - from:
        - podSelector:
            matchLabels: {{- include "nats.labels" . | nindent 14 }}
      ports: [{ port: 6222 }]
{{- end }}
