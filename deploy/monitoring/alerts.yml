# Alert rules for Prometheus. They expect the scrape job to be named dynamo-node.
groups:
  - name: dynamo-node
    rules:
      - alert: DynamoNodeDown
        expr: up{job="dynamo-node"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer. Check its process and its machine."
      - alert: DynamoMemberLost
        expr: max(dynamo_node_members{state=~"suspect|dead"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A member is dead or cut off. `dynamo-node status` names it; `dynamo-node nodes remove` forgets it."
      - alert: DynamoRequestsFail
        expr: >-
          sum by (model) (rate(dynamo_node_http_requests_total{outcome=~"failed|unavailable"}[5m]))
          > 0.05 * sum by (model) (rate(dynamo_node_http_requests_total[5m]))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Over 5 % of the requests for {{ $labels.model }} fail or find no engine. See `dynamo-node top`."
      - alert: DynamoSloMissed
        expr: >-
          sum by (class) (rate(dynamo_node_slo_requests_total{result="missed"}[5m]))
          > 0.05 * sum by (class) (rate(dynamo_node_slo_requests_total[5m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Over 5 % of the class {{ $labels.class }} miss their targets. `dynamo-node why-miss` says where a request's time went."
      - alert: DynamoQueueLasts
        expr: dynamo_node_queue_requests > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Requests keep waiting on {{ $labels.instance }}. Add a machine with `dynamo-node join --mirror`."
      - alert: DynamoEngineDied
        expr: increase(dynamo_node_engine_deaths_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "An engine of {{ $labels.instance }} died or hung. `dynamo-node status` there gives the cause."
      - alert: DynamoWarning
        expr: dynamo_node_warnings > 0 or dynamo_node_nvme_quarantined > 0 or dynamo_node_paths_missing > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "`dynamo-node status` on {{ $labels.instance }} shows a fault and its remedy."
