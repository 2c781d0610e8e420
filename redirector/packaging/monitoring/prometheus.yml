# Scrapes one cluster. Give each cluster a job of its own whose name starts with "redirector".
global:
  scrape_interval: 15s
  evaluation_interval: 15s
  external_labels:
    # Where you keep a copy of redirector/docs/. Alerts link to the runbooks there.
    redirector_docs: https://docs.example.com/redirector/

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: redirector
    # Large sites can leave out the series of each path, or those of each backend too:
    # params: { omit: [backends] }
    static_configs:
      # All nodes and witnesses.
      - targets: ["192.0.2.1:4202", "192.0.2.2:4202", "192.0.2.3:4202"]
