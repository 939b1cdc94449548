# The services of one Linux host. Every host of a cluster uses this file, whether the cluster has one voter or four.
# COMPOSE_PROFILES in the file .env selects the host's services. The guide is deploy/docs/operate/compose.md.
#
# Each service generates its private keys on its own volume, and can read only its own join token and secrets.

name: agent-consensus

# A service waits for its token and for the issuer by itself, because the issuer may be on another host.
x-container: &container
  image: ${ACP_IMAGE:-agent-consensus:0.5.0}
  pull_policy: never
  # A voter has the same address for every host and container, and the host's firewall applies to its port.
  network_mode: host
  init: true
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  logging: {driver: local}

# The start period covers the time in which the services wait for each other.
x-health: &health
  interval: 5s
  timeout: 5s
  start_period: 5m

# The entry point joins the cluster, and then runs the service's command. The join token comes from .env, or else from
# the service `setup`. On a volume that has already joined, `acp join` needs neither the issuer nor a valid token. It
# would leave a later token unused, so the volume keeps a digest of the first.
x-member: &member
  <<: *container
  entrypoint:
    - sh
    - -ec
    - |
      file=/token/token directory=$${ACP_NODE_DIR:-$$ACP_DIR} record=/var/lib/acp/token.sha256
      digest=$$(echo "$$JOIN_TOKEN" | sha256sum)
      [ -e "$$directory/genesis.json" ] || rm -f $$record
      if [ -n "$$JOIN_TOKEN" ] && [ -s $$record ] && [ "$$(cat $$record)" != "$$digest" ]; then
          echo "error: The join token in .env has changed, but this service has already joined. Remove the token from" \
              ".env, and start again. To use the token, then pass it to 'acp join --rejoin' in this service." >&2
          exit 1
      fi
      if [ -n "$$JOIN_TOKEN" ]; then file=/tmp/token; echo "$$JOIN_TOKEN" > $$file; fi
      acp join --wait --token-file $$file --dir "$$directory" $$JOIN_OPTIONS
      [ -s $$record ] || echo "$$digest" > $$record
      exec "$$@"
    - sh

# Some settings are used only once. This script takes a file, a setting's value and advice. It records the value at the
# first start, and afterward refuses another value, which would have no effect.
x-unchanged: &unchanged |
  [ -s "$$0" ] || { printf '%s\n' "$$1" > "$$0.part" && mv "$$0.part" "$$0"; }
  [ "$$(cat "$$0")" != "$$1" ] || exit 0
  printf 'error: %s has changed, but only the first start applies it. It was: %s\n' "$${0##*/}" "$$(cat "$$0")" >&2
  printf 'Restore it. %s See "Change a setting of the first start" in deploy/docs/operate/compose.md.\n' "$$2" >&2
  exit 1

services:
  # Refuses a name in .env or COMPOSE_PROFILES that Compose would ignore, and exits.
  # It sees all of .env, so it has neither a network nor a volume, and prints no value but a profile.
  settings:
    <<: *container
    restart: "no"
    network_mode: none
    healthcheck: {disable: true}
    env_file: [{path: .env, required: false}]
    environment: {COMPOSE_PROFILES: "${COMPOSE_PROFILES:-}"}
    command:
      - python
      - -Ic
      - |
        import difflib, os, re, sys

        PROFILES = ["issuer", "voter", "backup", "sidecar", "console", "notifier", "intake"]
        READERS = {
            "COMPOSE_PROFILES": PROFILES,
            "ACP_IMAGE": PROFILES,
            "ACP_HOST": ["voter"],
            "ACP_ISSUER_HOST": ["issuer"],
            "ACP_AGENTS": ["issuer"],
            # The first host may keep the URL after its console and its sidecar have moved.
            "ACP_CONSOLE_URL": ["console", "sidecar", "issuer"],
            "ACP_NODE_JOIN_TOKEN": ["voter"],
            "ACP_SIDECAR_JOIN_TOKEN": ["sidecar"],
            "ACP_CONSOLE_JOIN_TOKEN": ["console"],
            "ACP_NOTIFIER_JOIN_TOKEN": ["notifier"],
            "ACP_INTAKE_JOIN_TOKEN": ["intake"],
        }
        active = {name.strip() for name in os.environ["COMPOSE_PROFILES"].split(",")} - {""}
        errors = [
            f"COMPOSE_PROFILES has the unknown profile {name!r}. Choose from {','.join(PROFILES)}, with commas between them."
            for name in sorted(active - {*PROFILES, "*"})
        ]
        for name in sorted(os.environ.keys() - {"ACP_CONTAINER"}):  # The image sets that variable.
            if name not in READERS and re.match("(?i)ACP|APC_|COMPOSE.PROFIL", name):
                meant = difflib.get_close_matches(name.upper(), READERS, 1, 0.8)
                fix = f"Correct it to {meant[0]}" if meant else f"Choose from {', '.join(READERS)}"
                errors.append(f"{name} in .env is not a setting. {fix}, or remove it.")
            # Without COMPOSE_PROFILES, the profiles come from --profile, which no container can see.
            elif name in READERS and os.environ[name] and active and active <= {*PROFILES} - {*READERS[name]}:
                errors.append(
                    f"{name} in .env has no effect without the profile {READERS[name][0]}. Remove it, or add that "
                    "profile to COMPOSE_PROFILES if this host should run the service."
                )
        sys.exit("\n".join(f"error: {error}" for error in errors) or None)

  # Makes `docker compose up` wait for that check on every host. Compose stops the services that depend on `settings`
  # after each edit of .env, so the voter and the sidecar must not be among them.
  settings-ok:
    <<: *container
    depends_on:
      settings: {condition: service_completed_successfully}
    network_mode: none
    healthcheck: {<<: *health, test: [CMD, "true"]}
    command: [sleep, infinity]

  # Creates the certificate authority (CA) and the first host's join tokens, and exits. No other service mounts the
  # root CA's key.
  setup:
    <<: *container
    profiles: [issuer]
    depends_on:
      settings: {condition: service_completed_successfully}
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
        set -f
        names=$$(printf '%s\n' $$(printf %s "$$ACP_AGENTS" | tr , ' ') | sort -u)
        : "$${names:?Set ACP_AGENTS in .env to the names of your agents.}"
        agents=$$(printf ' --agent %s' $$names)
        create="acp admin issuer create --ca-dir /root-ca/ca --address $${ACP_ISSUER_HOST:?Set it in .env to a name of this host.}:7443"
        deliver() {
            directory=/tokens/$$1
            shift
            [ ! -s "$$directory/token" ] || return 0
            "$$@" > "$$directory/token.part"
            mv "$$directory/token.part" "$$directory/token"
        }
        # A host that replaces a lost one has been given the root CA, genesis.json and epochs.json, and founds nothing.
        if [ -e /root-ca/genesis.json ] && [ ! -s /tokens/node/token ]; then
            (set +f; cp /root-ca/*.json /root-ca/ca/)
            $$create
            deliver node acp admin issuer token node node-1 --expires 30d
        fi
        founding="--rules /config/rules.toml"
        if [ -e /config/recovery.json ]; then founding="--recovery /config/recovery.json"; fi
        [ -s /tokens/node/token ] || $$create --voter node-1 $$founding --token-dir /root-ca/tokens --expires 30d
        deliver node cat /root-ca/tokens/node-1.token
        # Comments and layout are not a change of the rules.
        rules=$$(python -c 'import sys, json; from replication._util.toml import read_toml
        print(json.dumps(read_toml(sys.stdin.buffer.read(), dict, "rules.toml"), sort_keys=True))' \
            < /config/rules.toml) || rules=unreadable
        sh -ec "$$UNCHANGED" /root-ca/rules.toml "$$rules" "The voters decide on new rules, after 'acp admin rules propose'."
        sh -ec "$$UNCHANGED" /root-ca/ACP_ISSUER_HOST "$$ACP_ISSUER_HOST" "To move the issuer, point that DNS name at its new host."
        deliver console acp admin issuer token viewer console-1 --expires 30d
        deliver notifier acp admin issuer token viewer notifier-1 --expires 30d
        deliver sidecar acp admin issuer token enforcer agents-1 $$agents --expires 30d
        sh -ec "$$UNCHANGED" /root-ca/ACP_AGENTS "$$(echo $$names)" "To serve other agents, the sidecar joins again with a new token."
    environment:
      ACP_ISSUER_DIR: /var/lib/acp/issuer
      ACP_ISSUER_HOST: ${ACP_ISSUER_HOST:-}
      ACP_AGENTS: ${ACP_AGENTS:-}
      UNCHANGED: *unchanged
    volumes:
      - root-ca:/root-ca
      - issuer:/var/lib/acp
      - node-token:/tokens/node
      - console-token:/tokens/console
      - notifier-token:/tokens/notifier
      - sidecar-token:/tokens/sidecar
      - ./config:/config:ro,z

  issuer:
    <<: *container
    profiles: [issuer]
    depends_on:
      setup: {condition: service_completed_successfully}
    command: [acp, service, issue, --listen, "0.0.0.0:7443", --metrics, "127.0.0.1:9102"]
    environment: {ACP_ISSUER_DIR: /var/lib/acp/issuer}
    healthcheck: {<<: *health, test: [CMD, acp-probe, "9102", /readyz]}
    volumes: ["issuer:/var/lib/acp"]

  node:
    <<: *member
    profiles: [voter]
    command:
      - sh
      - -ec
      - |
        sh -ec "$$UNCHANGED" /var/lib/acp/ACP_HOST "$$VOTER_HOST" "The voters decide on a new address, after 'acp admin voters replace'."
        exec acp node run
    environment:
      ACP_NODE_DIR: /var/lib/acp/node
      VOTER_HOST: ${ACP_HOST:-}
      UNCHANGED: *unchanged
      JOIN_TOKEN: ${ACP_NODE_JOIN_TOKEN:-}
      JOIN_OPTIONS: --address ${ACP_HOST:-}:7001 --listen 0.0.0.0:7001 --settings /config/node.toml
    # A new voter is live, but not ready, until the other voters approve it.
    healthcheck: {<<: *health, test: [CMD, acp-probe, "9101", /livez]}
    stop_grace_period: 20s
    volumes: ["node:/var/lib/acp", "node-token:/token:ro", "./config:/config:ro,z"]

  backup:
    <<: *container
    profiles: [backup]
    depends_on:
      node: {condition: service_healthy}
    command: >-
      acp node backup /backups --every 24h --keep 28 --passphrase-file /secrets/passphrase --metrics 127.0.0.1:9103
    environment: {ACP_NODE_DIR: /var/lib/acp/node}
    healthcheck: {<<: *health, test: [CMD, acp-probe, "9103", /healthz]}
    volumes:
      - node:/var/lib/acp
      - ./config:/config:ro,z
      - ./secrets/backup:/secrets:ro,z
      - /var/backups/acp:/backups:z

  # Each agent needs a token from `acp sidecar token`.
  sidecar:
    <<: *member
    profiles: [sidecar]
    command: [acp, sidecar, --listen, "127.0.0.1:8090", "--console=${ACP_CONSOLE_URL:-}"]
    environment: {ACP_DIR: /var/lib/acp/client, JOIN_TOKEN: "${ACP_SIDECAR_JOIN_TOKEN:-}"}
    healthcheck: {<<: *health, test: [CMD, acp-probe, "8090", /healthz]}
    volumes: ["sidecar:/var/lib/acp", "sidecar-token:/token:ro"]

  console:
    <<: *member
    profiles: [console]
    command: >-
      acp console --origin=${ACP_CONSOLE_URL:-} --listen 0.0.0.0:8443
      --tls-cert /secrets/fullchain.pem --tls-key /secrets/privkey.pem
    environment: {ACP_DIR: /var/lib/acp/client, JOIN_TOKEN: "${ACP_CONSOLE_JOIN_TOKEN:-}"}
    healthcheck: {<<: *health, test: [CMD, acp-probe, "8443"]}
    volumes: ["console:/var/lib/acp", "console-token:/token:ro", "./secrets/console:/secrets:ro,z"]

  notifier:
    <<: *member
    profiles: [notifier]
    command: [acp, service, notify, --config, /secrets/notify.toml, --state, /var/lib/acp/notify.state]
    environment: {ACP_DIR: /var/lib/acp/client, JOIN_TOKEN: "${ACP_NOTIFIER_JOIN_TOKEN:-}"}
    healthcheck: {<<: *health, test: [CMD, test, -e, client/genesis.json]}
    volumes: ["notifier:/var/lib/acp", "notifier-token:/token:ro", "./secrets/notifier:/secrets:ro,z"]

  # Its certificate can propose, so `setup` leaves no join token for it. intake.toml sets its address and TLS files.
  intake:
    <<: *member
    profiles: [intake]
    command: acp service intake --config /secrets/intake.toml --state /var/lib/acp/queue --metrics 127.0.0.1:9106
    environment: {ACP_DIR: /var/lib/acp/client, JOIN_TOKEN: "${ACP_INTAKE_JOIN_TOKEN:-}", JOIN_OPTIONS: --role operator}
    healthcheck: {<<: *health, test: [CMD, acp-probe, "9106", /healthz]}
    volumes: ["intake:/var/lib/acp", "./secrets/intake:/secrets:ro,z"]

volumes:
  root-ca: {}
  issuer: {}
  node: {}
  console: {}
  notifier: {}
  intake: {}
  sidecar: {}
  node-token: {}
  console-token: {}
  notifier-token: {}
  sidecar-token: {}
