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

      # An isolated node sees no holder, so all nodes must agree.
      - alert: RedirectorVipNotHeld
        expr: >
          max by (job, subject) (redirector_problem_info{kind="vip-not-held"})
          and on (job) min by (job) (redirector_problems{kind="vip-not-held"}) > 0
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: "No node answers ARP or ND for the VIP {{ $labels.subject }}."
          runbook_url: "{{ $externalLabels.redirector_docs }}troubleshooting.md#vip-not-held"

      - alert: RedirectorOverloaded
        expr: (redirector_shed_level > 0) * on (job, instance) group_left (node) redirector_build_info
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Node {{ $labels.node }} denies new flows at shed level {{ $value }}."
          runbook_url: "{{ $externalLabels.redirector_docs }}troubleshooting.md#node-overloaded"

      - alert: RedirectorSnatExhausted
        expr: max by (job, subject) (redirector_problem_info{kind="snat-exhausted"})
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: "Source NAT on node {{ $labels.subject }} rejects new flows. `redirector status` says what to add."
          runbook_url: "{{ $externalLabels.redirector_docs }}troubleshooting.md#snat-exhausted"

      - alert: RedirectorNoQuorum
        expr: max by (job) (redirector_cluster_quorum) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The cluster has no quorum, so it can commit no change."
          runbook_url: "{{ $externalLabels.redirector_docs }}troubleshooting.md#no-quorum"

      # An isolated node sees all others dead, so one opinion is not enough. A drained node may be off.
      - alert: RedirectorNodeDown
        expr: >
          avg by (job, node) (redirector_node_alive) <= 0.5
          unless on (job, node) redirector_member_state{state="drained"}
        for: 15s
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.node }} does not respond to its peers."
          runbook_url: "{{ $externalLabels.redirector_docs }}troubleshooting.md#node-down"

      # The node's name comes from an earlier scrape, if there was one.
      - alert: RedirectorAgentDown
        expr: >
          (up{job=~"redirector.*"} == 0) * on (job, instance) group_left (node)
            topk by (job, instance) (1, max by (job, instance, node) (last_over_time(redirector_build_info[1d])))
          or on (job, instance) up{job=~"redirector.*"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The agent {{ with $labels.node }}of {{ . }} {{ end }}at {{ $labels.instance }} cannot be scraped."
          runbook_url: "{{ $externalLabels.redirector_docs }}troubleshooting.md#agent-down"

      # From 83 %, the clients with the most flows are rejected.
      - alert: RedirectorSnatPortsLow
        expr: >
          (redirector_backend_snat_port_usage_ratio > 0.8)
          * on (job, instance) group_left (node) redirector_build_info
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            Node {{ $labels.node }} uses {{ $value | humanizePercentage }} of its {{ $labels.protocol }} source ports
            for {{ $labels.pool }}/{{ $labels.backend }}.
          runbook_url: "{{ $externalLabels.redirector_docs }}troubleshooting.md#snat-exhausted"

      - alert: RedirectorCertificateExpiring
        expr: >
          (redirector_certificate_expiry_timestamp_seconds - time() < 30 * 86400)
          * on (job, instance) group_left (node) redirector_build_info
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.node }} expires within 30 days."
          runbook_url: "{{ $externalLabels.redirector_docs }}troubleshooting.md#certificate-expiring"

      # All else that `redirector status` names. The kind is the heading of its runbook.
      - alert: RedirectorProblem
        expr: >
          max by (job, kind, subject) (redirector_problem_info{
            kind!~"service-down|vip-not-held|node-overloaded|snat-exhausted|node-down|certificate-expiring"
          })
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} has the problem {{ $labels.kind }}. `redirector status` shows the cause."
          runbook_url: "{{ $externalLabels.redirector_docs }}troubleshooting.md#{{ $labels.kind }}"
