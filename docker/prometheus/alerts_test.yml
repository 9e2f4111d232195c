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
