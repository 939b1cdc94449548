#!/bin/sh
# Usage: host-init.sh CACHE STATE NAME ADDRESS systemd|engine
# The first process of a host, in its own mount, network, PID, UTS, IPC and cgroup namespaces inside a lab.
set -eu
umask 022
cache=$1
state=$2
name=$3
address=$4
kind=$5
disk=$state/hosts/$name

# /proc still belongs to the lab. It shows this process's ID in the lab, and process 1 has the lab's bridge.
read -r lab_pid _ </proc/self/stat
port=port$lab_pid
ip link add eth0 type veth peer name "$port" netns /proc/1/ns/net
nsenter --net=/proc/1/ns/net ip link set "$port" master lab0 up
ip link set lo up
# A fixed hardware address keeps the other hosts' ARP entries valid after a reboot.
ip link set eth0 address "$(printf '02:00:00:00:00:%02x' "${address##*.}")" up
ip address add "$address/24" dev eth0
ip route add default via 10.77.0.1

# The root file system is a copy-on-write view of the cached Debian tree.
mkdir -p "$disk/upper" "$disk/work" "$disk/root"
mount -t overlay -o "lowerdir=$cache/host,upperdir=$disk/upper,workdir=$disk/work" overlay "$disk/root"
cd "$disk/root"
mkdir -p share opt/kubernetes .machine
touch etc/hosts
mount --bind "$state/share" share
mount --bind -o ro "$state/etc-hosts" etc/hosts
mount -t tmpfs -o mode=755 tmpfs run
mount -t sysfs -o ro sysfs sys

# The host has no access to the machine's disks, console or kernel log.
mount -t tmpfs -o mode=755 tmpfs dev
for device in full null random tty urandom zero; do
    cp -a "/dev/$device" dev/
done
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
mount -t tmpfs tmpfs dev/shm
ln -s pts/ptmx dev/ptmx
ln -s null dev/kmsg
ln -s /proc/self/fd dev/fd
ln -s fd/0 dev/stdin
ln -s fd/1 dev/stdout
ln -s fd/2 dev/stderr

# Kernel settings are read-only, except for those of the host's own network namespace.
mount -t proc proc proc
mount --bind proc/sys proc/sys
mount --bind proc/sys/net proc/sys/net
mount -o remount,bind,ro proc/sys

if [ "$kind" = systemd ]; then
    # systemd 257 needs cgroup v2. On a machine with cgroup v1, this hierarchy tracks processes but limits nothing.
    mount -t cgroup2 cgroup2 sys/fs/cgroup
    init=/usr/lib/systemd/systemd
else
    mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
    for controllers in $(cut -d : -f 2 proc/self/cgroup); do
        directory=sys/fs/cgroup/${controllers#name=}
        mkdir "$directory"
        case $controllers in
        name=*) mount -t cgroup -o "none,$controllers" cgroup "$directory" ;;
        *) mount -t cgroup -o "$controllers" cgroup "$directory" ;;
        esac
    done

    # The kubelet exits unless it can set these values for the whole kernel. It gets ordinary files to write to.
    for setting in kernel/keys/root_maxbytes kernel/keys/root_maxkeys kernel/panic kernel/panic_on_oops \
        vm/overcommit_memory vm/panic_on_oom; do
        cat "proc/sys/$setting" >"run/${setting##*/}"
        mount --bind "run/${setting##*/}" "proc/sys/$setting"
    done

    # Container engines use overlayfs themselves, so their data cannot be on the overlay.
    for engine in containerd docker kubelet; do
        mkdir -p "$disk/$engine" "var/lib/$engine"
        mount --bind "$disk/$engine" "var/lib/$engine"
    done
    mount --bind -o ro "$cache/programs/bin" opt/kubernetes
    init="tini-static -- sleep infinity"
fi

PATH=/usr/sbin:/usr/bin:/sbin:/bin
pivot_root . .machine
cd /
hash -r
hostname "$name"
umount --lazy /.machine
mount --make-rshared /
echo "$lab_pid" >"/share/.$name.pid"

# Without these capabilities, no service can load a kernel module or set the machine's clock.
exec setpriv --bounding-set -sys_module,-sys_rawio,-sys_time,-syslog env -i container=acp-lab PATH=$PATH $init
