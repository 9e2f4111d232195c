---
# Source: weida-gateway/templates/account.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: plant-weida-gateway
  labels:
    app.kubernetes.io/name: weida-gateway
    app.kubernetes.io/instance: plant
automountServiceAccountToken: false

---
# Source: weida-gateway/templates/gateway.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: plant-weida-gateway
  labels:
    app.kubernetes.io/name: weida-gateway
    app.kubernetes.io/instance: plant
data:
  gateway.toml: "# Example for docker/helm: publishes topics from an in-cluster MQTT broker to weida subscribers.\n[gateway]\ndata_dir = \"/var/lib/weida-gateway\"\ndrain_timeout = \"8s\"\n\n[[listener]]\nname = \"weida\"\nprotocol = \"weida\"\nbind = \"0.0.0.0:7443\"\n\n[[broker]]\nname = \"mosquitto\"\nprotocol = \"mqtt\"\nurl = \"mqtt://mosquitto:1883\"\n\n[[route]]\nname = \"readings\"\nfrom = { broker = \"mosquitto\", topic = \"plant/#\" }\nto = { weida = \"/readings\", pattern = \"publish\" }\ndelivery = \"at-most-once\"\n\n[[acl]]\nprincipals = [\"peer:*\"]\nlistener = \"weida\"\nsubscribe = [\"/readings\"]\n"
---
# Source: weida-gateway/templates/service.yaml
# This Service may be public, so it has only the listeners.
apiVersion: v1
kind: Service
metadata:
  name: plant-weida-gateway
  labels:
    app.kubernetes.io/name: weida-gateway
    app.kubernetes.io/instance: plant
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: weida-gateway
    app.kubernetes.io/instance: plant
  ports:
    - { name: weida, port: 7443, protocol: UDP, targetPort: weida }
    - { name: weida-tcp, port: 7443, protocol: TCP, targetPort: weida-tcp }
    - { name: mqtt, port: 1883, protocol: TCP, targetPort: mqtt }
---
# Source: weida-gateway/templates/service.yaml
# The dashboard and the admin API, which must also work while the gateway is not ready.
apiVersion: v1
kind: Service
metadata:
  name: plant-weida-gateway-admin
  labels:
    app.kubernetes.io/name: weida-gateway
    app.kubernetes.io/instance: plant
spec:
  type: ClusterIP
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: weida-gateway
    app.kubernetes.io/instance: plant
  ports:
    - { name: admin, port: 7480, protocol: TCP, targetPort: admin }

---
# Source: weida-gateway/templates/gateway.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: plant-weida-gateway
  labels:
    app.kubernetes.io/name: weida-gateway
    app.kubernetes.io/instance: plant
  annotations:
    weida-gateway/storage: "2Gi"
spec:
  replicas: 1
  serviceName: plant-weida-gateway
  # With the default policy, a rollback would wait for the broken pod to become ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: weida-gateway
      app.kubernetes.io/instance: plant
  template:
    metadata:
      labels:
        app.kubernetes.io/name: weida-gateway
        app.kubernetes.io/instance: plant
      annotations:
        # Restarts the pod when the configuration changes.
        checksum/config: 282e3e55cfd18232d17d8b6d0d94c049eb734b4c13837bf253def7a983b9082e
    spec:
      terminationGracePeriodSeconds: 20
      serviceAccountName: plant-weida-gateway
      automountServiceAccountToken: false
      securityContext:
        fsGroup: 65532
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: gateway
          image: "weida-gateway:0.4.0"
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 100m
              memory: 128Mi
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - { name: config, mountPath: /etc/weida-gateway, readOnly: true }
            - { name: data, mountPath: /var/lib/weida-gateway }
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
            periodSeconds: 5
            timeoutSeconds: 10
          ports:
            - { name: weida, containerPort: 7443, protocol: UDP }
            - { name: weida-tcp, containerPort: 7443, protocol: TCP }
            - { name: mqtt, containerPort: 1883, protocol: TCP }
            - { name: admin, containerPort: 7480, protocol: TCP }
      volumes:
        - name: config
          configMap:
            name: plant-weida-gateway
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 2Gi
