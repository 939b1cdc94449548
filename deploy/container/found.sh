#!/bin/sh
# Found the cluster: invite, wait for the requests of all nodes, sign. Only public files travel between it and them.
#
#   NODES           names of the nodes, separated by blanks
#   ACP_AUTHORITY   where the authority's directory is to be (/var/lib/acp/authority)
#   ACP_EXCHANGE    directory that the nodes read, and only this script writes (/exchange)
#   ACP_REQUESTS    directory with a directory for each node, which only that node writes: NAME/NAME.join.json (/requests)
#   ACP_CLIENT      where a directory for clients is to be: the administrator's certificate, without the authority's key
#                   (nowhere)
#
# It signs what is in a node's directory. Where others can write there, run `acp admin enroll genesis` by hand, and compare the
# digests.
set -eu

authority=${ACP_AUTHORITY:-/var/lib/acp/authority}
exchange=${ACP_EXCHANGE:-/exchange}
requests=${ACP_REQUESTS:-/requests}

publish() {
    cp "$1" "$exchange/${1##*/}.part"
    mv "$exchange/${1##*/}.part" "$exchange/${1##*/}"
}

[ -f "$authority/invitation.json" ] || acp admin enroll invite "$authority"
publish "$authority/invitation.json"
if [ ! -f "$authority/genesis.json" ]; then
    set --
    for node in $NODES; do
        until [ -s "$requests/$node/$node.join.json" ]; do sleep 1; done
        set -- "$@" "$requests/$node/$node.join.json"
    done
    acp admin enroll genesis --ca-dir "$authority" "$@"
fi
if [ -n "${ACP_CLIENT:-}" ]; then
    mkdir -p "$ACP_CLIENT/ca"
    cp "$authority/ca/ca.crt" "$ACP_CLIENT/ca/"
    cp -R "$authority/clients" "$authority/genesis.json" "$ACP_CLIENT/"
fi
for node in $NODES; do publish "$authority/bundles/$node.bundle.json"; done
