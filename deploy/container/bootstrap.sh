#!/bin/sh
# Create a cluster: publish the invitation, wait for every node's join request, and issue the certificate bundles.
# Only public files are exchanged with the nodes.
#
#   NODES          Names of the nodes, separated by spaces.
#   ACP_CA_DIR     Directory of the certificate authority (CA). Default: /var/lib/acp/ca.
#   ACP_EXCHANGE   Directory that this script writes and the nodes read. Default: /exchange.
#   ACP_REQUESTS   Directory with the join requests, as NAME/NAME.join.json. Default: /requests.
#   ACP_CLIENT     Directory to fill with the administrator's TLS certificate, without the CA's key. Optional.
#
# The script signs every join request that it finds, so only the node NAME may have write access to the subdirectory NAME.
# If others can write there, run `acp admin enroll genesis` manually and compare the digests.
set -eu

ca_dir=${ACP_CA_DIR:-/var/lib/acp/ca}
exchange=${ACP_EXCHANGE:-/exchange}
requests=${ACP_REQUESTS:-/requests}

publish() {
    cp "$1" "$exchange/${1##*/}.part"
    mv "$exchange/${1##*/}.part" "$exchange/${1##*/}"
}

[ -f "$ca_dir/invitation.json" ] || acp admin enroll invite "$ca_dir"
publish "$ca_dir/invitation.json"
if [ ! -f "$ca_dir/genesis.json" ]; then
    set --
    for node in $NODES; do
        until [ -s "$requests/$node/$node.join.json" ]; do sleep 1; done
        set -- "$@" "$requests/$node/$node.join.json"
    done
    acp admin enroll genesis --ca-dir "$ca_dir" "$@"
fi
if [ -n "${ACP_CLIENT:-}" ]; then
    mkdir -p "$ACP_CLIENT/ca"
    cp "$ca_dir/ca/ca.crt" "$ACP_CLIENT/ca/"
    cp -R "$ca_dir/clients" "$ca_dir/genesis.json" "$ACP_CLIENT/"
fi
for node in $NODES; do publish "$ca_dir/bundles/$node.bundle.json"; done
