# promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - series: weida_gateway_broker_up{broker="rabbit", instance="a"}
        values: 1 1 0x10
      - series: weida_gateway_route_dropped_total{route="in", cause="queue_full", instance="a"}
        values: 0 0 0 7x10
      - series: weida_gateway_route_dropped_total{route="out", cause="no_subscriber", instance="a"}
        values: 0+5x12
      - series: weida_gateway_ready{instance="a"}
        values: 1 0 1x10
      - series: weida_gateway_draining{instance="a"}
        values: 0x12
    alert_rule_test:
      - eval_time: 3m
        alertname: WeidaGatewayBrokerDown
      - eval_time: 5m
        alertname: WeidaGatewayBrokerDown
        exp_alerts:
          - exp_labels: { severity: warning, broker: rabbit, instance: a }
            exp_annotations: { summary: broker rabbit is not connected to a }
      - eval_time: 5m
        alertname: WeidaGatewayMessagesLost
        exp_alerts:
          - exp_labels: { severity: warning, route: in, cause: queue_full, instance: a }
            exp_annotations: { summary: "route in lost messages: queue_full" }
      # A single not-ready sample must not fire the alert.
      - eval_time: 2m
        alertname: WeidaGatewayNotReady
  # "a" is a standby. "b" is active, and is cut off from JetStream.
  - interval: 1m
    input_series:
      - { series: 'weida_gateway_ready{instance="a"}', values: 0x5 }
      - { series: 'weida_gateway_ready{instance="b"}', values: 0x5 }
      - { series: 'weida_gateway_draining{instance="a"}', values: 0x5 }
      - { series: 'weida_gateway_draining{instance="b"}', values: 0x5 }
      - { series: 'weida_gateway_cluster_active{instance="a"}', values: 0x5 }
      - { series: 'weida_gateway_cluster_active{instance="b"}', values: 1x5 }
      - { series: 'weida_gateway_cluster_has_active{instance="a"}', values: 1 1 1 0x2 }
      - { series: 'weida_gateway_cluster_has_active{instance="b"}', values: 0x5 }
      - { series: 'weida_gateway_cluster_log_available{instance="a"}', values: 1x5 }
      - { series: 'weida_gateway_cluster_log_available{instance="b"}', values: 0x5 }
    alert_rule_test:
      - eval_time: 3m
        alertname: WeidaGatewayNotReady
        exp_alerts:
          - exp_labels: { severity: critical, instance: b }
            exp_annotations: { summary: "b is not ready; see /readyz?verbose" }
      - eval_time: 2m
        alertname: WeidaGatewayClusterLogUnavailable
        exp_alerts:
          - exp_labels: { severity: critical, instance: b }
            exp_annotations: { summary: "b cannot use the cluster's JetStream streams" }
      - eval_time: 3m
        alertname: WeidaGatewayNoneActive
      - eval_time: 4m
        alertname: WeidaGatewayNoneActive
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "the cluster has no active gateway; see weida-gateway cluster status" }
  # "a" fills slowly, "b" quickly, and "c" rejects a large message.
  - interval: 1m
    input_series:
      - { series: 'weida_gateway_store_fill_ratio{instance="a", kind="store", name="store"}', values: 0.7x2 0.9x2 0.919x2 }
      - { series: 'weida_gateway_store_fill_ratio{instance="b", kind="queue", name="/jobs"}', values: 0.6x2 0x5 }
      - { series: 'weida_gateway_store_full_in_seconds{instance="b", kind="queue", name="/jobs"}', values: 600x2 }
      - { series: 'weida_gateway_store_errors_total{instance="c", kind="full"}', values: 0x5 3x2 }
    alert_rule_test:
      - eval_time: 2m
        alertname: WeidaGatewayStoreNearlyFull
        exp_alerts:
          - exp_labels: { severity: warning, instance: b, kind: queue, name: /jobs }
            exp_annotations: { summary: "/jobs on b is 60% full" }
      - eval_time: 5m
        alertname: WeidaGatewayStoreNearlyFull
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, kind: store, name: store }
            exp_annotations: { summary: "store on a is 90% full" }
      - eval_time: 5m
        alertname: WeidaGatewayStoreFull
      - eval_time: 7m
        alertname: WeidaGatewayStoreFull
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, kind: store, name: store }
            exp_annotations: { summary: "store on a is full; see weida-gateway status" }
          - exp_labels: { severity: critical, instance: c, kind: full }
            exp_annotations: { summary: "store on c is full; see weida-gateway status" }
