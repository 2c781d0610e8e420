# Alerts for Redirector. "critical": clients suffer, so wake somebody. "warning": the next fault may hurt.
groups:
  - name: redirector
    rules:
      - alert: RedirectorServiceDown
        expr: max by (job, service) (redirector_service_up) == 0
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: "Service {{ $labels.service }} has no healthy backend."
          runbook_url: "{{ $externalLabels.redirector_docs }}troubleshooting.md#service-down"

      # A node that is not scraped may still hold the VIP.
      - alert: RedirectorVipNotHeld
        expr: max by (job, vip) (redirector_vip_held) == 0 unless on (job) min by (job) (up) == 0
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: "No node answers ARP or ND for {{ $labels.vip }}."
          runbook_url: "{{ $externalLabels.redirector_docs }}troubleshooting.md#vip-not-held"

      - alert: RedirectorOverloaded
        expr: redirector_shed_level > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} denies new flows at shed level {{ $value }}."
          runbook_url: "{{ $externalLabels.redirector_docs }}troubleshooting.md#node-overloaded"

      - alert: RedirectorNoMajority
        expr: max by (job) (redirector_cluster_majority) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The cluster has no majority, so it can commit no change."
          runbook_url: "{{ $externalLabels.redirector_docs }}troubleshooting.md#no-majority"

      # An isolated node sees all others dead, so one opinion is not enough. A drained node may be off.
      - alert: RedirectorNodeDown
        expr: >
          avg by (job, node) (redirector_node_alive) <= 0.5
          unless on (job, node) redirector_member_state{state="drained"}
        for: 15s
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.node }} does not answer its peers."
          runbook_url: "{{ $externalLabels.redirector_docs }}troubleshooting.md#node-down"

      - alert: RedirectorAgentDown
        expr: up{job=~"redirector.*"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The agent at {{ $labels.instance }} cannot be scraped."
          runbook_url: "{{ $externalLabels.redirector_docs }}troubleshooting.md#agent-down"

      # A cluster of one node is never redundant.
      - alert: RedirectorNotRedundant
        expr: >
          max by (job) (redirector_cluster_redundant) == 0
          and max by (job) (count by (job, instance) (redirector_member_state)) > 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The failure of one more node may break connections."
          runbook_url: "{{ $externalLabels.redirector_docs }}troubleshooting.md#not-redundant"
