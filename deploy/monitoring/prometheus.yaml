# An example: scrapes the metrics of four nodes, each of which has in its config.toml (acp init --metrics)
#
#   [monitoring]
#   listen = "0.0.0.0:9101"     # plain HTTP without authentication: a network of operators, or loopback
global:
  scrape_interval: 5s
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: agent-consensus
    static_configs:
      - targets: ["a.example:9101", "b.example:9101", "c.example:9101", "d.example:9101"]
        labels: {cluster: agent-consensus}
  # acp service publish --metrics beside nodes, and acp service follow --metrics on the hosts of agents.
  - job_name: agent-consensus-list
    static_configs:
      - targets: ["a.example:9102", "b.example:9102", "agents-1.example:9102"]
        labels: {cluster: agent-consensus}
