# A cluster of four voters on one machine, FOR EVALUATION ONLY. Anyone with access to Docker on this machine can cast
# all four votes. The guide is deploy/docs/operate/compose.md.
#
#     docker compose up --build --wait
#     docker compose exec client acp status
#
# Each service generates its private keys on its own volume, and can read only its own join token.

name: agent-consensus

# A service waits for its token and for the issuer by itself, so only the issuer has `depends_on`. With a dependency,
# `up --no-deps` changes a service's configuration hash, and the next `up` then recreates all such services at once.
x-container: &container
  image: ${ACP_IMAGE:-agent-consensus:0.3.0}
  pull_policy: never
  init: true
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  logging: {driver: local}

# The start period covers the time in which the founders wait for each other.
x-health: &health
  interval: 5s
  timeout: 5s
  start_period: 5m

# On a volume that has already joined, `acp join` needs neither the issuer nor a valid token.
x-node: &node
  <<: *container
  command:
    - sh
    - -ec
    - |
      acp join --wait --trust-issuer --token-file /token/token --dir "$$ACP_NODE_DIR" \
          --address "$$HOSTNAME:7001" --listen 0.0.0.0:7001 --settings /config/node.toml
      exec acp node run
  environment: {ACP_NODE_DIR: /var/lib/acp/node}
  healthcheck: {<<: *health, test: [CMD, acp-probe, "9101", /readyz]}
  stop_grace_period: 20s

# The entry point joins the cluster, and then runs the service's command.
x-client: &client
  <<: *container
  entrypoint: [sh, -ec, 'acp join --wait --token-file /token/token --dir "$$ACP_DIR"; exec "$$@"', sh]
  environment: {ACP_DIR: /var/lib/acp/client}

services:
  # Creates the certificate authority (CA) and the join tokens, and exits. No other service mounts the root CA's key.
  setup:
    <<: *container
    build:
      context: ../..
      dockerfile: deploy/container/Dockerfile
    pull_policy: build
    restart: "no"
    network_mode: none
    healthcheck: {disable: true}
    user: "0:0"
    cap_add: [CHOWN, SETGID, SETUID]
    working_dir: /
    # New volumes belong to root, so the first command transfers them to the image's user.
    entrypoint:
      - sh
      - -ec
      - |
        chown acp:acp /root-ca /tokens/*
        exec setpriv --reuid acp --regid acp --clear-groups sh -euc "$$0"
    command:
      - |
        umask 077
        acp admin issuer create --ca-dir /root-ca/ca --address issuer:7443 --token-dir /root-ca/tokens \
            --voter node-1 --voter node-2 --voter node-3 --voter node-4
        deliver() {
            directory=/tokens/$$1
            shift
            [ ! -s "$$directory/token" ] || return 0
            "$$@" > "$$directory/token.part"
            mv "$$directory/token.part" "$$directory/token"
        }
        for node in node-1 node-2 node-3 node-4; do deliver $$node cat /root-ca/tokens/$$node.token; done
        deliver client acp admin issuer token admin client
        deliver console acp admin issuer token operator console
        deliver sidecar acp admin issuer token enforcer sidecar --agent agent-7 --agent crew
    environment: &issuer-environment {ACP_ISSUER_DIR: /var/lib/acp/issuer}
    volumes:
      - root-ca:/root-ca
      - issuer:/var/lib/acp
      - node-1-token:/tokens/node-1
      - node-2-token:/tokens/node-2
      - node-3-token:/tokens/node-3
      - node-4-token:/tokens/node-4
      - client-token:/tokens/client
      - console-token:/tokens/console
      - sidecar-token:/tokens/sidecar

  issuer:
    <<: *container
    depends_on:
      setup: {condition: service_completed_successfully}
    command: [acp, service, issue, --listen, "0.0.0.0:7443", --metrics, "0.0.0.0:9101"]
    environment: *issuer-environment
    healthcheck: {<<: *health, test: [CMD, acp-probe, "9101", /readyz]}
    volumes: ["issuer:/var/lib/acp"]

  node-1:
    <<: *node
    hostname: node-1
    volumes: ["node-1:/var/lib/acp", "node-1-token:/token:ro", "./config:/config:ro,z"]

  node-2:
    <<: *node
    hostname: node-2
    volumes: ["node-2:/var/lib/acp", "node-2-token:/token:ro", "./config:/config:ro,z"]

  node-3:
    <<: *node
    hostname: node-3
    volumes: ["node-3:/var/lib/acp", "node-3-token:/token:ro", "./config:/config:ro,z"]

  node-4:
    <<: *node
    hostname: node-4
    volumes: ["node-4:/var/lib/acp", "node-4-token:/token:ro", "./config:/config:ro,z"]

  # Runs acp commands with an administrator's TLS certificate, which cannot cast a vote.
  client:
    <<: *client
    command: [sh, -c, "touch /tmp/joined && exec sleep infinity"]
    healthcheck: {<<: *health, test: [CMD, test, -e, /tmp/joined]}
    volumes: ["client:/var/lib/acp", "client-token:/token:ro"]

  # `docker compose logs console` shows the sign-in link.
  console:
    <<: *client
    command: [acp, console, --forwarded, --port, "${ACP_CONSOLE_PORT:-8080}"]
    ports: ["127.0.0.1:${ACP_CONSOLE_PORT:-8080}:${ACP_CONSOLE_PORT:-8080}"]
    healthcheck: {<<: *health, test: [CMD, acp-probe, "${ACP_CONSOLE_PORT:-8080}"]}
    volumes: ["console:/var/lib/acp", "console-token:/token:ro"]

  # Requests permits for `agent-7`, `crew` and their sub-agents. Each agent needs a token from `acp sidecar token`.
  sidecar:
    <<: *client
    command: [acp, sidecar, --listen, "0.0.0.0:8090"]
    ports: ["127.0.0.1:${ACP_SIDECAR_PORT:-8090}:8090"]
    healthcheck: {<<: *health, test: [CMD, acp-probe, "8090", /healthz]}
    volumes: ["sidecar:/var/lib/acp", "sidecar-token:/token:ro"]

  # Sends notifications about missing votes. It starts only on request, after the steps in the guide.
  notifier:
    <<: *container
    profiles: [notifier]
    command: [acp, service, notify]
    environment: {ACP_DIR: /var/lib/acp/client}
    healthcheck: {disable: true}
    volumes: ["notifier:/var/lib/acp"]

volumes:
  root-ca: {}
  issuer: {}
  node-1: {}
  node-2: {}
  node-3: {}
  node-4: {}
  client: {}
  console: {}
  sidecar: {}
  notifier: {}
  node-1-token: {}
  node-2-token: {}
  node-3-token: {}
  node-4-token: {}
  client-token: {}
  console-token: {}
  sidecar-token: {}
