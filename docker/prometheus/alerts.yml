# Alert rules for the gateway. docs/operations/alarms.md explains what to do for each.
groups:
  - name: weida-gateway
    rules:
      - alert: WeidaGatewayAbsent
        expr: up{job="weida-gateway"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
      - alert: WeidaGatewayNotReady
        # The standby of a cluster is never ready.
        expr: >-
          weida_gateway_ready == 0 and weida_gateway_draining == 0
          unless on (instance) weida_gateway_cluster_active == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is not ready; see /readyz?verbose"
      - alert: WeidaGatewayNoneActive
        expr: min by (job) (weida_gateway_cluster_has_active and weida_gateway_cluster_log_available == 1) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "the cluster has no active gateway; see weida-gateway cluster status"
      - alert: WeidaGatewayClusterLogUnavailable
        expr: weida_gateway_cluster_log_available == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot use the cluster's JetStream streams"
      - alert: WeidaGatewayBrokerDown
        expr: weida_gateway_broker_up == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "broker {{ $labels.broker }} is not connected to {{ $labels.instance }}"
      # Dropping a published message that has no subscriber is expected.
      - alert: WeidaGatewayMessagesLost
        expr: sum by (instance, route, cause) (increase(weida_gateway_route_dropped_total{cause!="no_subscriber"}[5m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "route {{ $labels.route }} lost messages: {{ $labels.cause }}"
      - alert: WeidaGatewayDeadLetters
        expr: sum by (instance, route) (increase(weida_gateway_route_dead_lettered_total[5m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "route {{ $labels.route }} has new dead letters"
      - alert: WeidaGatewayMessagesWait
        expr: weida_gateway_route_oldest_age_seconds > 60
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "a message on route {{ $labels.route }} has waited for {{ $value | humanizeDuration }}"
      - alert: WeidaGatewayCertificateEnds
        expr: weida_gateway_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "the certificate of listener {{ $labels.listener }} expires in {{ $value | humanizeDuration }}"
      - alert: WeidaGatewayDiskLow
        expr: weida_gateway_store_free_disk_bytes < 512 * 1024 * 1024
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of free disk space left"
      # These also cover tenants' quotas, queues and dead-letter queues. The label `kind` says which.
      - alert: WeidaGatewayStoreNearlyFull
        expr: >-
          weida_gateway_store_fill_ratio >= 0.8
          or (weida_gateway_store_fill_ratio >= 0.5 and weida_gateway_store_full_in_seconds < 3600)
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.name }} on {{ $labels.instance }} is {{ $value | humanizePercentage }} full"
      # A store rejects a large message before it is completely full, and spools stop at 92%.
      - alert: WeidaGatewayStoreFull
        expr: >-
          weida_gateway_store_fill_ratio >= 0.98
          or weida_gateway_store_fill_ratio{kind="store"} >= 0.91
          or increase(weida_gateway_store_errors_total{kind="full"}[5m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ or $labels.name \"store\" }} on {{ $labels.instance }} is full; see weida-gateway status"
      - alert: WeidaGatewayReloadRejected
        expr: weida_gateway_config_last_reload_success == 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} rejected a reload; the previous configuration is still active"
      - alert: WeidaGatewayAccountsDiffer
        expr: weida_gateway_route_conservation_difference != 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} messages on route {{ $labels.route }} are unaccounted for; please report this bug"
