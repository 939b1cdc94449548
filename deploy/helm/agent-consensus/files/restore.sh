#!/bin/sh
# Restores a node in the pod's init container, while that container waits to join or is paused by `node.paused`.
#
#   restore.sh [FILE] [OPTION...]   Restore FILE, or the newest backup in /backups, with the options of `acp node restore`.
#                                   The passphrase is read from standard input.
#   restore.sh --finish             Move a restored directory into place. The pod runs this before it joins.
set -eu
# On a new volume, the waiting join has put other keys into the node directory, so the restore goes beside it.
restored=$ACP_NODE_DIR.restored

if [ "${1:-}" = --finish ]; then
    # A restore writes the database last.
    if [ -e "$restored/data/ledger.db" ] && [ ! -e "$ACP_NODE_DIR/config.toml" ]; then
        rm -rf "$ACP_NODE_DIR"
        mv "$restored" "$ACP_NODE_DIR"
    fi
    exit 0
fi

umask 077
if [ -e "$ACP_NODE_DIR/config.toml" ]; then
    # The volume comes from a snapshot. It has the keys, so a backup of only the audit log will do.
    target=$ACP_NODE_DIR pattern='*Z*.backup'
else
    # The files of an earlier run stay. The only voter must continue what it has signed, or it would sign two histories.
    target=$restored pattern='*Z.backup'
fi
case ${1:--} in
-*)
    backup=$(find /backups -maxdepth 1 -name "$pattern" | sort | tail -n 1)
    if [ -n "$backup" ]; then
        set -- "$backup" "$@"
    elif [ "$target" = "$restored" ]; then
        echo "error: /backups contains no backup with keys. Copy one there with kubectl cp, or replace the voter." >&2
        exit 1
    fi
    ;;
esac

passphrase=$(mktemp -p /dev/shm)
trap 'rm -f "$passphrase"' EXIT
cat >"$passphrase"
if ! output=$(acp node restore "$@" --node-dir "$target" --passphrase-file "$passphrase" 2>&1); then
    printf '%s\n' "$output" >&2
    exit 1
fi
# The pod starts the node, at the address that it had before.
printf '%s\n' "$output" | sed -E '/^(The cluster expects|Make sure that no other node)/d' >&2
echo "To start the node, set node.paused=false if you have paused it, or else delete the pod."
