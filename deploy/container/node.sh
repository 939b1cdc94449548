#!/bin/sh
# Enroll this node, once, and run it. Its keys are made here, on its own volume, and never leave it.
#
#   NAME, ADDRESS   who it is, and HOST:PORT where the others reach it
#   ACP_NODE_DIR        where its node directory is to be
#   ACP_INBOX       directory in which invitation.json and NAME.bundle.json appear (/exchange)
#   ACP_OUTBOX      directory that its request is copied to, if it is given; no other node may write there
#   ACP_POLICY      how it votes (manual)
#   ACP_MAY_VOTE    names whose client certificates may have it vote (nobody: acp vote in its container)
#   ACP_METRICS     HOST:PORT where it serves metrics and health in plain HTTP (nowhere)
#
# With the argument "enroll" it only enrolls.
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
        rm -rf "$node_dir" # of a try that did not come to its end: without a request, nobody has seen its key
        acp admin enroll key "$node_dir" --name "$NAME" --address "$ADDRESS" --invitation "$inbox/invitation.json"
    fi
    if [ -n "${ACP_OUTBOX:-}" ]; then
        cp "$node_dir/$NAME.join.json" "$ACP_OUTBOX/$NAME.join.json.part"
        mv "$ACP_OUTBOX/$NAME.join.json.part" "$ACP_OUTBOX/$NAME.join.json"
    fi
    wait_for "$inbox/$NAME.bundle.json"
    names=
    for name in ${ACP_MAY_VOTE:-}; do names="$names --vote-allowlist $name"; done
    # shellcheck disable=SC2086 # names have no spaces in them
    acp admin enroll install "$node_dir" "$inbox/$NAME.bundle.json" --policy "${ACP_POLICY:-manual}" $names \
        ${ACP_METRICS:+--metrics "$ACP_METRICS"}
fi
[ "${1:-run}" = enroll ] || exec acp node run --node-dir "$node_dir"
