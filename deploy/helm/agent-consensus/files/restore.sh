#!/bin/sh
# Restores a node's backup onto a new volume, while the pod's init container waits to join.
#
#   restore.sh [FILE]     Restore FILE, or the newest full backup in /backups, beside the node directory. The passphrase is
#                         read from standard input.
#   restore.sh --finish   Move a restored directory into place. The pod runs this before it joins.
set -eu
restored=$ACP_NODE_DIR.restored

if [ "${1:-}" = --finish ]; then
    if [ -d "$restored" ] && [ ! -e "$ACP_NODE_DIR/config.toml" ]; then
        rm -rf "$ACP_NODE_DIR"
        mv "$restored" "$ACP_NODE_DIR"
    fi
    exit 0
fi

if [ -e "$ACP_NODE_DIR/config.toml" ]; then
    echo "error: $ACP_NODE_DIR already contains a node. Delete the pod's volume claim and the pod first." >&2
    exit 1
fi
backup=${1:-$(find /backups -maxdepth 1 -name '*Z.backup' | sort | tail -n 1)}
if [ -z "$backup" ]; then
    echo "error: /backups contains no backup with keys. Copy one there with kubectl cp, or replace the voter." >&2
    exit 1
fi
umask 077
passphrase=$(mktemp -p /dev/shm)
trap 'rm -rf "$passphrase" "$restored.part"' EXIT
cat >"$passphrase"
rm -rf "$restored" "$restored.part"
if ! output=$(acp node restore "$backup" --node-dir "$restored.part" --passphrase-file "$passphrase" 2>&1); then
    printf '%s\n' "$output" >&2
    exit 1
fi
mv "$restored.part" "$restored"
# The pod starts the node, so only the advice about outdated files and pinned keys applies.
printf '%s\n' "$output" | sed -nE "/^(  |The settings|The backup)/{s|$restored.part|$restored|;p;}" >&2
echo "Restored $backup. Delete the pod to start the node."
