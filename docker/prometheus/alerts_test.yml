# promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - series: weida_gateway_alarm{code="broker_down", severity="critical", subject="rabbit", instance="a"}
        values: 1 1 stale
      - series: weida_gateway_alarm{code="clients_banned", severity="info", subject="devices", instance="a"}
        values: 1x5
    alert_rule_test:
      - eval_time: 1m
        alertname: WeidaGatewayAlarm
        exp_alerts:
          - exp_labels: { code: broker_down, severity: critical, subject: rabbit, instance: a }
            exp_annotations:
              summary: broker_down for rabbit on a
              description: "`weida-gateway status` shows the cause and the remedy."
      - eval_time: 2m
        alertname: WeidaGatewayAlarm
      - eval_time: 3m
        alertname: WeidaGatewayVanished
        exp_alerts:
          - exp_labels: { severity: critical, job: weida-gateway }
            exp_annotations: { summary: Prometheus finds no gateway to scrape }
  # "b" replaces "a", and then stops answering. "c" has no successor.
  - interval: 1m
    input_series:
      - { series: 'up{job="weida-gateway", service="hub", instance="a"}', values: 1 stale }
      - { series: 'up{job="weida-gateway", service="hub", instance="b"}', values: _ 1 0x5 }
      - { series: 'up{job="weida-gateway", service="edge", instance="c"}', values: 1 stale }
    alert_rule_test:
      - eval_time: 3m
        alertname: WeidaGatewayAbsent
      - eval_time: 4m
        alertname: WeidaGatewayAbsent
        exp_alerts:
          - exp_labels: { severity: critical, job: weida-gateway, service: hub, instance: b }
            exp_annotations: { summary: b is unreachable }
      - eval_time: 4m
        alertname: WeidaGatewayVanished
        exp_alerts:
          - exp_labels: { severity: critical, job: weida-gateway, service: edge }
            exp_annotations: { summary: Prometheus finds no gateway to scrape }
