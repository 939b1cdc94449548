#!/bin/sh
# Installs or upgrades Agent Consensus on a systemd host. Run it as root from a copy of the repository.
#
# Each release gets its own virtual environment in /opt/acp-releases, and /opt/acp links to the current one. A failed
# or interrupted run therefore never damages the installed release, and the script is safe to repeat.
set -eu
umask 022

SOURCE=$(CDPATH='' cd -- "$(dirname -- "$0")/../.." && pwd)
CURRENT=/opt/acp
RELEASES=/opt/acp-releases
EXTRA_REQUIREMENTS=/etc/acp/requirements.txt
PYTHON=${PYTHON:-python3}
RECOVERY_SECONDS=180

usage() {
    cat <<END
Usage: $0 [--no-restart]

Install or upgrade Agent Consensus, and restart the services that run an older release.
If the new release cannot load the settings or the policy of a node, the host stays on its current release.

  --no-restart   Leave the running services on their current release.

The packages in $EXTRA_REQUIREMENTS, which a voter function or a check may need, are also installed.
Set PYTHON to use another interpreter than python3.
END
}

# A message can contain a path that a service has named, which must not send control sequences to root's terminal.
say() { printf '%s\n' "$*" | tr -d '\000-\011\013-\037\177' >&2; }
fail() { say "error: $*"; exit 1; }

check_host() {
    [ "$(id -u)" = 0 ] || fail "The installation needs root. Run the script with sudo."
    [ -d /run/systemd/system ] || fail "This host does not run systemd. See deploy/docs/operate/compose.md for containers."
    "$PYTHON" -I -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null ||
        fail "$PYTHON is not Python 3.11 or newer with venv. On Debian and Ubuntu, run: apt install python3-venv"
    # The services cannot read home directories, where tools such as uv and pyenv keep their interpreters.
    PYTHON=$("$PYTHON" -I -c 'import os, sys; print(os.path.realpath(sys.executable))')
    case $PYTHON in /root/* | /home/* | /tmp/*)
        fail "The services cannot read $PYTHON. Set PYTHON to an interpreter of the system, such as /usr/bin/python3."
    esac
    [ -L "$CURRENT" ] || [ ! -e "$CURRENT" ] ||
        fail "$CURRENT was not created by this script. Stop the services, move $CURRENT away, and run the script again."
    # systemd-sysusers never changes an existing user, whose home directory could be writable by its service.
    sed -n 's/^u \([^ ]*\) .*/\1/p' "$SOURCE/deploy/systemd/sysusers.conf" | while read -r user; do
        account=$(getent passwd "$user") || continue
        case $account in *":/etc/acp-home/$user:"*) continue ;; esac
        fail "The user $user has another home directory than /etc/acp-home/$user. Stop its services, and run:" \
            "usermod --home /etc/acp-home/$user --shell /usr/local/bin/acp-shell $user"
    done
}

# Prints a package set of requirements.lock as a requirements file with hashes.
locked() { "$PYTHON" -I "$SOURCE/deploy/packages.py" list "$1"; }

# Prints the version, followed by a digest of everything that goes into the release.
release_name() {
    version=$(sed -n 's/^version = "\(.*\)"$/\1/p' "$SOURCE/pyproject.toml")
    digest=$(
        cd "$SOURCE"
        {
            find pyproject.toml proto src/agent_consensus src/replication deploy/systemd \
                -name __pycache__ -prune -o -type f -print0 |
                LC_ALL=C sort -z | xargs -0 sha256sum
            locked runtime
            [ ! -f "$EXTRA_REQUIREMENTS" ] || cat "$EXTRA_REQUIREMENTS"
            echo "$PYTHON"
        } | sha256sum | cut -c 1-12
    )
    echo "$version-$digest"
}

pip() { "$WORK/build/bin/python" -I -m pip --quiet --disable-pip-version-check --no-input "$@"; }

build_release() {
    say "Building $RELEASE"
    WORK=$(mktemp -d)
    trap 'rm -rf "$WORK"' EXIT
    rm -rf "$RELEASE"
    # The wheel is built in a copy, so that root leaves no files in the repository.
    mkdir "$WORK/source" "$WORK/source/src"
    cp -R "$SOURCE/pyproject.toml" "$SOURCE/README.md" "$SOURCE/proto" "$WORK/source"
    cp -R "$SOURCE/src/agent_consensus" "$SOURCE/src/replication" "$WORK/source/src"
    "$PYTHON" -I -m venv "$WORK/build"
    locked build >"$WORK/build.lock"
    locked runtime >"$WORK/release.lock"
    pip install --require-hashes --only-binary :all: -r "$WORK/build.lock"
    pip wheel --no-deps --no-build-isolation --no-index --wheel-dir "$WORK" "$WORK/source"

    "$PYTHON" -I -m venv --without-pip "$RELEASE"
    pip --python "$RELEASE/bin/python" install --require-hashes --only-binary :all: -r "$WORK/release.lock"
    pip --python "$RELEASE/bin/python" install --no-deps --no-index "$WORK"/*.whl
    if [ -f "$EXTRA_REQUIREMENTS" ]; then
        # The extra packages cannot change the version of a locked package.
        grep -o '^[A-Za-z0-9._-]*==[^ ;]*' "$WORK/release.lock" >"$WORK/constraints.txt"
        pip --python "$RELEASE/bin/python" install -c "$WORK/constraints.txt" -r "$EXTRA_REQUIREMENTS"
    fi
    cp "$SOURCE"/deploy/systemd/*.py "$RELEASE"
    chmod -R u+rwX,go=rX "$RELEASE"
    "$RELEASE/bin/acp" node run --help >/dev/null
    sync -f "$RELEASE"
    touch "$RELEASE/complete"
}

# Prints the running services that use another release.
outdated_units() {
    systemctl list-units --plain --no-legend --state=active,activating --type=service 'acp-*' |
        while read -r unit _; do
            case $unit in acp-backup@* | acp-epochs.service) continue ;; esac
            [ -f "$SOURCE/deploy/systemd/$(echo "$unit" | sed 's/@.*/@.service/')" ] || continue
            pid=$(systemctl show --property MainPID --value "$unit")
            grep -qsF "$RELEASE/" "/proc/$pid/cmdline" || echo "$unit"
        done
}

# Succeeds if the cluster could lose one more voter, as seen by the node of a unit. The node's user gets neither
# root's terminal nor its variables.
has_spare_voter() {
    name=${1#acp-node@}
    env -i PATH="$PATH" setsid --wait runuser -u acp -- \
        "$CURRENT/bin/acp" status --json --node-dir "/var/lib/acp/${name%.service}" \
        </dev/null 2>/dev/null | grep -q '"spare_faults": *[1-9]'
}

is_running_node() {
    case $1 in acp-node@*) systemctl is-active --quiet "$1" ;; *) false ;; esac
}

check_cluster() {
    for unit in $(outdated_units); do
        if is_running_node "$unit" && ! has_spare_voter "$unit"; then
            fail "Restarting $unit could cost the cluster its quorum, so the host was not upgraded. Check the other" \
                "nodes with acp status. To upgrade anyway, add --no-restart, and then run: systemctl restart $unit"
        fi
    done
}

# Prints the nodes that are running, or that the next boot starts.
node_units() {
    systemctl list-units --plain --no-legend --all --type=service 'acp-node@*' |
        while read -r unit _ state _; do
            case $state in inactive | failed) systemctl is-enabled --quiet "$unit" || continue ;; esac
            echo "$unit"
        done
}

# Runs even with --no-restart, because a crash or a reboot starts whichever release is current.
check_policies() {
    for unit in $(node_units); do
        name=${unit#acp-node@}
        name=${name%.service}
        [ -e "/var/lib/acp/$name/config.toml" ] || continue # A node that has lost its disk must join again.
        "$RELEASE/bin/python" -I "$RELEASE/load_policy.py" "$unit" "/var/lib/acp/$name/config.toml" ||
            fail "The new release cannot load the settings or the policy of $unit, so the host was not upgraded and" \
                "nothing was restarted. Correct the error above, list any missing package in $EXTRA_REQUIREMENTS," \
                "and run the script again. See deploy/docs/operate/upgrade.md."
    done
}

activate_release() {
    install -D -m 0755 "$SOURCE/deploy/systemd/acp-shell" /usr/local/bin/acp-shell
    install -D -m 0644 "$SOURCE/deploy/systemd/sysusers.conf" /etc/sysusers.d/acp.conf
    install -D -m 0644 "$SOURCE/deploy/systemd/tmpfiles.conf" /etc/tmpfiles.d/acp.conf
    SYSTEMD_LOG_LEVEL=warning systemd-sysusers /etc/sysusers.d/acp.conf
    systemd-tmpfiles --create /etc/tmpfiles.d/acp.conf
    if [ -L "$CURRENT" ] && [ "$(readlink "$CURRENT")" != "$RELEASE" ]; then
        ln -sfn "$(readlink "$CURRENT")" "$RELEASES/previous"
    fi
    ln -sfn "$RELEASE" "$CURRENT.new"
    mv -T "$CURRENT.new" "$CURRENT"
    ln -sfn "$CURRENT/bin/acp" /usr/local/bin/acp
    install -m 0644 "$SOURCE"/deploy/systemd/*.service "$SOURCE"/deploy/systemd/*.timer /etc/systemd/system
    systemctl daemon-reload
}

# Gates reject retired keys with the epochs.json beside their genesis file, also if the sidecar is not restarted now.
publish_epochs() {
    if systemctl is-active --quiet acp-sidecar.service; then systemctl start acp-epochs.timer; fi
    systemctl start acp-epochs.service ||
        say "warning: /etc/acp/epochs.json was not updated. Read the log with: journalctl -u acp-epochs"
}

restart_services() {
    for unit in $(outdated_units); do
        say "Restarting $unit"
        was_running_node=$(is_running_node "$unit" && echo yes || echo no)
        timeout "$RECOVERY_SECONDS" systemctl restart "$unit" ||
            fail "$unit did not start. Do not upgrade another host. Read the log with: journalctl -u $unit"
        deadline=$(($(date +%s) + RECOVERY_SECONDS))
        while [ "$was_running_node" = yes ] && ! has_spare_voter "$unit"; do
            [ "$(date +%s)" -lt "$deadline" ] ||
                fail "The cluster has not recovered after $RECOVERY_SECONDS s. Do not upgrade another host. Run acp doctor."
            sleep 1
        done
    done
}

# Keeps the current and the previous release, and every release that a process still runs.
remove_old_releases() {
    for directory in "$RELEASES"/[0-9]*; do
        case $directory in "$RELEASE" | "$(readlink "$RELEASES/previous")") continue ;; esac
        echo "$directory/" | grep -qsFf - /proc/[0-9]*/cmdline || rm -rf "$directory"
    done
}

RESTART=yes
while [ $# -gt 0 ]; do
    case $1 in
        --no-restart) RESTART=no ;;
        -h | --help) usage; exit 0 ;;
        *) usage >&2; fail "Unknown option $1." ;;
    esac
    shift
done

check_host
cd /
mkdir -p "$RELEASES"
(umask 077 && touch /run/acp-install.lock) # Other users must not be able to hold the lock.
exec 9</run/acp-install.lock
flock --nonblock 9 || fail "Another installation is running on this host. Wait for it to finish."
RELEASE=$RELEASES/$(release_name)
[ -e "$RELEASE/complete" ] || build_release
check_policies
[ "$RESTART" = no ] || check_cluster
activate_release
publish_epochs
[ "$RESTART" = no ] || restart_services
remove_old_releases
say "Installed $("$CURRENT/bin/acp" --version)."
for unit in $(outdated_units); do
    say "$unit still runs an older release. Restart it with: systemctl restart $unit"
done
