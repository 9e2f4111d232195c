# Alert rules for the gateway. docs/operations/alarms.md lists the alarms and their remedies.
groups:
  - name: weida-gateway
    rules:
      # The gateway delays an alarm where that is needed, and sets the label `severity`.
      - alert: WeidaGatewayAlarm
        expr: weida_gateway_alarm{severity!="info"} > 0
        annotations:
          summary: "{{ $labels.code }} for {{ $labels.subject }} on {{ $labels.instance }}"
          description: "`weida-gateway status` shows the cause and the remedy."
      - alert: WeidaGatewayAbsent
        expr: up{job="weida-gateway"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
      # A target that leaves service discovery has no `up` series. Scaling down or replacing a pod
      # leaves others in its Service.
      - alert: WeidaGatewayVanished
        expr: >-
          absent(up{job="weida-gateway"})
          or (group by (job, namespace, service) (last_over_time(up{job="weida-gateway"}[1h]))
          unless group by (job, namespace, service) (up{job="weida-gateway"}))
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus finds no gateway to scrape"
