# Input of `promtool test rules`: each alert names its subject.
rule_files:
  - ../../../redirector/packaging/monitoring/alerts.yml

tests:
  - interval: 1m
    input_series:
      - { series: 'redirector_build_info{job="redirector", instance="a:1", node="lb1", version="1"}', values: 1x70 }
      - { series: 'redirector_build_info{job="redirector", instance="b:1", node="lb2", version="1"}', values: 1 stale }
      - { series: 'up{job="redirector", instance="b:1"}', values: 1 0x70 }
      - { series: 'up{job="redirector", instance="c:1"}', values: 0x70 }
      - { series: 'redirector_shed_level{job="redirector", instance="a:1"}', values: 2x70 }
      - { series: 'redirector_certificate_expiry_timestamp_seconds{job="redirector", instance="a:1"}', values: 86400x70 }
      - series: 'redirector_backend_snat_port_usage_ratio{job="redirector", instance="a:1", pool="web", backend="b1", protocol="tcp"}'
        values: 0.9x70
      - { series: 'redirector_problems{job="redirector", instance="a:1", kind="vip-not-held"}', values: 1x70 }
      - { series: 'redirector_problem_info{job="redirector", instance="a:1", kind="vip-not-held", subject="192.0.2.10"}', values: 1x70 }
      - { series: 'redirector_problem_info{job="redirector", instance="a:1", kind="snat-exhausted", subject="lb3"}', values: 1x70 }
      - { series: 'redirector_problem_info{job="redirector", instance="a:1", kind="backend-down", subject="web/b1"}', values: 1x70 }
      - { series: 'redirector_problem_info{job="redirector", instance="d:1", kind="backend-down", subject="web/b1"}', values: 1x70 }
      - { series: 'redirector_problem_info{job="redirector", instance="a:1", kind="backend-down", subject="web/b2"}', values: 1x70 }
    alert_rule_test:
      - eval_time: 15m
        alertname: RedirectorProblem
        exp_alerts:
          - exp_labels: { job: redirector, severity: warning, kind: backend-down, subject: web/b1 }
            exp_annotations:
              summary: "web/b1 has the problem backend-down. `redirector status` shows the cause."
              runbook_url: "troubleshooting.md#backend-down"
          - exp_labels: { job: redirector, severity: warning, kind: backend-down, subject: web/b2 }
            exp_annotations:
              summary: "web/b2 has the problem backend-down. `redirector status` shows the cause."
              runbook_url: "troubleshooting.md#backend-down"
      - eval_time: 15m
        alertname: RedirectorVipNotHeld
        exp_alerts:
          - exp_labels: { job: redirector, severity: critical, subject: 192.0.2.10 }
            exp_annotations:
              summary: "No node answers ARP or ND for the VIP 192.0.2.10."
              runbook_url: "troubleshooting.md#vip-not-held"
      - eval_time: 15m
        alertname: RedirectorSnatExhausted
        exp_alerts:
          - exp_labels: { job: redirector, severity: critical, subject: lb3 }
            exp_annotations:
              summary: "Source NAT on node lb3 rejects new flows. `redirector status` says what to add."
              runbook_url: "troubleshooting.md#snat-exhausted"
      - eval_time: 15m
        alertname: RedirectorOverloaded
        exp_alerts:
          - exp_labels: { job: redirector, severity: critical, instance: "a:1", node: lb1 }
            exp_annotations:
              summary: "Node lb1 denies new flows at shed level 2."
              runbook_url: "troubleshooting.md#node-overloaded"
      - eval_time: 15m
        alertname: RedirectorAgentDown
        exp_alerts:
          - exp_labels: { job: redirector, severity: warning, instance: "b:1", node: lb2 }
            exp_annotations:
              summary: "The agent of lb2 at b:1 cannot be scraped."
              runbook_url: "troubleshooting.md#agent-down"
          - exp_labels: { job: redirector, severity: warning, instance: "c:1" }
            exp_annotations:
              summary: "The agent at c:1 cannot be scraped."
              runbook_url: "troubleshooting.md#agent-down"
      - eval_time: 15m
        alertname: RedirectorSnatPortsLow
        exp_alerts:
          - exp_labels: { job: redirector, severity: warning, instance: "a:1", node: lb1, pool: web, backend: b1, protocol: tcp }
            exp_annotations:
              summary: "Node lb1 uses 90% of its tcp source ports for web/b1."
              runbook_url: "troubleshooting.md#snat-exhausted"
      - eval_time: 65m
        alertname: RedirectorCertificateExpiring
        exp_alerts:
          - exp_labels: { job: redirector, severity: warning, instance: "a:1", node: lb1 }
            exp_annotations:
              summary: "The certificate of lb1 expires within 30 days."
              runbook_url: "troubleshooting.md#certificate-expiring"
