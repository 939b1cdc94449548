#!/bin/sh
# Usage: join-cgroups.sh CGROUP_DIRECTORY... -- COMMAND...
# Move this process to the given cgroups, and run the command.
set -eu

while [ "$1" != -- ]; do
    echo $$ >"$1/cgroup.procs"
    shift
done
shift
exec "$@"
