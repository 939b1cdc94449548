#!/bin/sh
# Usage: lab-init.sh CACHE STATE
# The first process of a lab, in new mount, network and PID namespaces. The lab ends when this process ends.
set -eu
cache=$1
state=$2

# /proc still belongs to the machine, so it shows the ID under which the machine sees this process.
read -r outer_pid _ </proc/self/stat
mount -t proc proc /proc

# One bridge connects the hosts, and nothing connects it to the machine. Because forwarding is on, a packet to any
# other network gets an immediate error instead of a timeout.
ip link set lo up
ip link add lab0 type bridge
ip address add 10.77.0.1/24 dev lab0
ip link set lab0 up
echo 1 >/proc/sys/net/ipv4/ip_forward

# The hosts and the image build install their Python packages from this server.
"$cache/programs/bin/python" -m http.server --bind 10.77.0.1 --directory "$cache/wheels" 8000 >/dev/null 2>&1 &

mkdir "$state/hosts"
mkdir -m 1777 "$state/share"
printf '127.0.0.1 localhost\n' >"$state/etc-hosts"
chmod 644 "$state/etc-hosts"
echo "$outer_pid" >"$state/init.pid"
exec "$cache/host/usr/bin/tini-static" -- sleep infinity
