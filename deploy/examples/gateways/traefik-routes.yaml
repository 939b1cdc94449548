# Traefik forwards an agent's request to the bank only with a permit. This file is Traefik's dynamic configuration:
#
#     acp sidecar --dir demo --forward-auth 127.0.0.1:8091
#     export ACP_GATEWAY_TOKEN=$(acp sidecar token traefik --gateway --dir demo)
#     traefik --entrypoints.agents.address=127.0.0.1:8080 --providers.file.filename=traefik-routes.yaml
#
# Give each tool its own router and its own forwardAuth middleware. Traefik rejects requests that match no router.
http:
  routers:
    transfer-funds:
      rule: Method(`POST`) && Path(`/transfers`)
      middlewares: [name-agent, permit-transfer-funds]
      service: bank

  middlewares:
    # Derive the agent's name from a credential. This overwrites any X-Agent-Id that the agent sends.
    name-agent:
      basicAuth:
        headerField: X-Agent-Id
        removeHeader: true
        users:
          - 'agent-7:$apr1$nacj1wLI$3DWMefmHfjKziXl0vuEu5/' # The password is "example". Use htpasswd to create your own.

    permit-transfer-funds:
      forwardAuth:
        address: 'http://127.0.0.1:8091/{{ env "ACP_GATEWAY_TOKEN" }}/permit/transfer_funds'
        forwardBody: true
        maxBodySize: 1048576
        maxResponseBodySize: 1048576
        trustForwardHeader: false # The agent must not describe its own method and URL.

  services:
    bank:
      loadBalancer:
        servers:
          - url: http://127.0.0.1:8081
