#!/bin/sh
# Run an agent on a separate clone of the current repository, and print its changes as a patch.
# Usage: ci.sh AGENT [OPTIONS OF acp run] -- PROGRAM... >changes.patch
set -eu
ACP_DIR=$(realpath "${ACP_DIR:?Set it to a directory with an enforcer certificate}")
agent=$1
shift

# A relative entry would let the agent's files replace the commands below.
PATH=$(printf '%s\n' "$PATH" | tr : '\n' | grep '^/' | paste -sd :)

job=$(mktemp -d)
trap 'chmod -R u+rwX "$job"; rm -rf "$job"' EXIT
export XDG_STATE_HOME="$job/state" # The agent's home directory ends with the job.

# The clone has none of the checkout's credentials. Without --no-local, both would share files through hard links.
base=$(git rev-parse HEAD)
git clone --quiet --no-local . "$job/project"
cd "$job/project"

# A connection to a new host waits for an approver, so the job needs a time limit.
timeout --foreground --kill-after=30s 30m acp run --agent "$agent" "$@" >&2

# Git can run programs that the agent has left in the clone, so it needs the sandbox and a time limit too.
timeout --foreground --kill-after=30s 5m \
    acp run --agent "$agent" --reset -- sh -c "git add --all && git diff --cached --binary $base"
