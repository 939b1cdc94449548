# A trial cluster of four voters and the console, on one machine. The guide is deploy/docs/operate/compose.md.
#
# Do not use it in production: whoever controls this machine controls every voter. deploy/compose has the file for hosts.

name: agent-consensus-trial

x-container: &container
  image: agent-consensus-trial
  pull_policy: never
  init: true
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-health: &health
  interval: 2s
  timeout: 5s
  start_period: 5m

# Each node generates its key on its own volume, and waits until all four have joined. Later starts skip that.
# With the manual policy, a voter casts only the votes that you give it.
x-node: &node
  <<: *container
  depends_on:
    issuer: {condition: service_healthy}
  command:
    - sh
    - -ec
    - |
      name=$$(uname -n)
      acp join --wait --token-file /state/$$name.token --dir $$ACP_NODE_DIR --address $$name:7001 \
          --policy manual --metrics 127.0.0.1:9101
      exec acp node run
  environment: {ACP_NODE_DIR: /var/lib/acp/node}
  healthcheck: {<<: *health, test: [CMD, acp-probe, "9101", /livez]}

services:
  # The issuer gives the other services their TLS certificates, and has no vote. A trial never rotates its certificate
  # authority, so the root key stays in /tmp, and disappears with the container's first stop.
  issuer:
    <<: *container
    # Only this service builds the image, which the others share. A build without changes takes about a second.
    build: {context: ../.., dockerfile: deploy/container/Dockerfile}
    pull_policy: build
    command:
      - sh
      - -ec
      - |
        acp admin issuer create --name trial --address issuer:7443 --ca-dir /tmp/ca --token-dir /state --expires 30d \
            --voter node-1 --voter node-2 --voter node-3 --voter node-4
        [ -s /state/console.token ] || acp admin issuer token operator console --expires 30d > /state/console.token
        exec acp service issue
    environment: {ACP_ISSUER_DIR: /var/lib/acp/issuer}
    healthcheck: {<<: *health, test: [CMD, acp-probe, "7443"]}
    volumes: ["issuer:/var/lib/acp", "tokens:/state"]

  node-1: {<<: *node, hostname: node-1, volumes: ["node-1:/var/lib/acp", "tokens:/state:ro"]}
  node-2: {<<: *node, hostname: node-2, volumes: ["node-2:/var/lib/acp", "tokens:/state:ro"]}
  node-3: {<<: *node, hostname: node-3, volumes: ["node-3:/var/lib/acp", "tokens:/state:ro"]}
  node-4: {<<: *node, hostname: node-4, volumes: ["node-4:/var/lib/acp", "tokens:/state:ro"]}

  # The console is an ordinary client, which can propose but cannot vote. Its log has the sign-in link.
  console:
    <<: *container
    depends_on:
      issuer: {condition: service_healthy}
    command:
      - sh
      - -ec
      - |
        acp join --wait --token-file /state/console.token --dir $$ACP_DIR
        exec acp console --forwarded --port $$PORT
    environment: {ACP_DIR: /var/lib/acp/client, PORT: "${ACP_CONSOLE_PORT:-8080}"}
    ports: ["127.0.0.1:${ACP_CONSOLE_PORT:-8080}:${ACP_CONSOLE_PORT:-8080}"]
    healthcheck: {<<: *health, test: [CMD, acp-probe, "${ACP_CONSOLE_PORT:-8080}"]}
    volumes: ["console:/var/lib/acp", "tokens:/state:ro"]

volumes:
  issuer: {}
  tokens: {}
  node-1: {}
  node-2: {}
  node-3: {}
  node-4: {}
  console: {}
