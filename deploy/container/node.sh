#!/bin/sh
# Enroll this node on its first start, and then run it. The private keys never leave the node's volume.
#
#   NAME                 Name of the voter.
#   ADDRESS              HOST:PORT at which other nodes reach this node.
#   ACP_NODE_DIR         Node directory.
#   ACP_INBOX            Directory in which invitation.json and NAME.bundle.json appear. Default: /exchange.
#   ACP_OUTBOX           Directory that receives the join request. No other node may write to it. Optional.
#   ACP_POLICY           Voting policy. Default: manual.
#   ACP_PINNED_KEYS      Client keys that may cast this node's vote, as NAME=DIGEST separated by spaces. Default: none.
#   ACP_METRICS          HOST:PORT for metrics and health checks over plain HTTP. Default: disabled.
#
# With the argument "enroll", the script enrolls the node and exits.
set -eu

node_dir=$ACP_NODE_DIR
inbox=${ACP_INBOX:-/exchange}

wait_for() {
    [ -s "$1" ] || echo "waiting for $1" >&2
    until [ -s "$1" ]; do sleep 1; done
}

if [ ! -f "$node_dir/config.toml" ]; then
    if [ ! -f "$node_dir/$NAME.join.json" ]; then
        wait_for "$inbox/invitation.json"
        rm -rf "$node_dir" # Left by an interrupted attempt. Without a join request, its key was never used.
        acp admin enroll key "$node_dir" --name "$NAME" --address "$ADDRESS" --invitation "$inbox/invitation.json"
    fi
    if [ -n "${ACP_OUTBOX:-}" ]; then
        cp "$node_dir/$NAME.join.json" "$ACP_OUTBOX/$NAME.join.json.part"
        mv "$ACP_OUTBOX/$NAME.join.json.part" "$ACP_OUTBOX/$NAME.join.json"
    fi
    wait_for "$inbox/$NAME.bundle.json"
    pins=
    for pin in ${ACP_PINNED_KEYS:-}; do pins="$pins --pin $pin"; done
    # shellcheck disable=SC2086 # Pins contain no spaces.
    acp admin enroll install "$node_dir" "$inbox/$NAME.bundle.json" --policy "${ACP_POLICY:-manual}" $pins \
        ${ACP_METRICS:+--metrics "$ACP_METRICS"}
fi
[ "${1:-run}" = enroll ] || exec acp node run --node-dir "$node_dir"
