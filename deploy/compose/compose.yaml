# Runs four nodes on one machine, for evaluation. See deploy/docs/operate/containers.md.
#     docker compose up --build --wait
#     docker compose run --rm client status
# Each node generates its keys on its own volume. The nodes exchange only public files with the bootstrap service, and no
# node can modify the files of another node.

name: agent-consensus

x-hardened: &hardened
  image: agent-consensus
  build:
    context: ../..
    dockerfile: deploy/container/Dockerfile
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *hardened
  restart: unless-stopped
  stop_grace_period: 15s
  depends_on:
    prepare: {condition: service_completed_successfully}

services:
  # New volumes belong to root, so this service transfers them to the user acp.
  prepare:
    <<: *hardened
    user: "0:0"
    cap_add: [CHOWN]
    network_mode: none
    healthcheck: {disable: true}
    entrypoint: [sh, -c, "chown 10001:10001 /exchange /client /notify /requests/*"]
    volumes:
      - exchange:/exchange
      - client:/client
      - notify:/notify
      - request-1:/requests/node-1
      - request-2:/requests/node-2
      - request-3:/requests/node-3
      - request-4:/requests/node-4

  bootstrap:
    <<: *hardened
    network_mode: none
    healthcheck: {disable: true}
    depends_on:
      prepare: {condition: service_completed_successfully}
    entrypoint: [sh, /opt/acp/bin/bootstrap.sh]
    environment: {NODES: node-1 node-2 node-3 node-4, ACP_CLIENT: /client}
    volumes:
      - ca:/var/lib/acp
      - exchange:/exchange
      - client:/client
      - request-1:/requests/node-1:ro
      - request-2:/requests/node-2:ro
      - request-3:/requests/node-3:ro
      - request-4:/requests/node-4:ro

  node-1:
    <<: *node
    environment: {NAME: node-1, ADDRESS: "node-1:7001", ACP_OUTBOX: /outbox}
    volumes: ["node-1:/var/lib/acp", "exchange:/exchange:ro", "request-1:/outbox"]

  node-2:
    <<: *node
    environment: {NAME: node-2, ADDRESS: "node-2:7001", ACP_OUTBOX: /outbox}
    volumes: ["node-2:/var/lib/acp", "exchange:/exchange:ro", "request-2:/outbox"]

  node-3:
    <<: *node
    environment: {NAME: node-3, ADDRESS: "node-3:7001", ACP_OUTBOX: /outbox}
    volumes: ["node-3:/var/lib/acp", "exchange:/exchange:ro", "request-3:/outbox"]

  node-4:
    <<: *node
    environment: {NAME: node-4, ADDRESS: "node-4:7001", ACP_OUTBOX: /outbox}
    volumes: ["node-4:/var/lib/acp", "exchange:/exchange:ro", "request-4:/outbox"]

  # Runs acp commands with the administrator's TLS certificate. It has no access to the keys of the CA or the nodes.
  client:
    <<: *hardened
    profiles: [client]
    healthcheck: {disable: true}
    entrypoint: [acp]
    environment: {ACP_DIR: /client}
    volumes: ["client:/client:ro"]

  # Sends notifications about missing votes. Copy the configuration into the volume, and then start the service:
  #     docker compose run --rm -T --entrypoint sh notify -c 'umask 077 && cat > /notify/notify.toml' < notify.toml
  #     docker compose up --detach notify
  notify:
    <<: *hardened
    profiles: [notify]
    restart: unless-stopped
    healthcheck: {disable: true}
    entrypoint: [acp, service, notify, --config, /notify/notify.toml]
    environment: {ACP_DIR: /client}
    volumes: ["client:/client:ro", "notify:/notify"]

volumes:
  ca: {}
  client: {}
  exchange: {}
  notify: {}
  request-1: {}
  request-2: {}
  request-3: {}
  request-4: {}
  node-1: {}
  node-2: {}
  node-3: {}
  node-4: {}
