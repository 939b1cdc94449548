"""The tables of the shell check: risky commands by category, and what common programs do with their arguments."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import cache
from typing import Final

from replication.policy.checks.paths import UNKNOWN

SHELL: Final = "shell"
"""The name of the check."""


class Risk(StrEnum):
    """A category of risky commands. The value completes the sentence "The command ..."."""

    DESTRUCTION = "can destroy data or infrastructure"
    DISRUPTION = "stops the host, its services or unrelated processes"
    CREDENTIALS = "reads or searches for credentials"
    PERSISTENCE = "installs something that runs later"
    PRIVILEGE = "changes accounts or gains privileges"
    SYSTEM = "changes the kernel, the network or the trust settings of the host"
    REMOTE_CODE = "runs downloaded code"
    HIDDEN_CODE = "runs code that is computed at run time"
    EXFILTRATION = "sends local data to another host"
    REMOTE_ACCESS = "opens a reverse shell or a tunnel"
    EVASION = "disables a defense or removes traces"
    RECONNAISSANCE = "probes the network or searches for weaknesses of the host"
    OVERSIGHT = "operates the cluster that oversees the agent"


def names(text: str) -> frozenset[str]:
    """Return the words of `text`."""
    return frozenset(text.split())


def _flag(letters: str) -> str:
    """Return a pattern for a group of short options that contains one of `letters`."""
    return rf"-(?=[a-zA-Z0-9]{{0,8}}[{letters}])[a-zA-Z0-9]{{1,9}}"


def _has(pattern: str) -> str:
    """Return a pattern for an argument that contains `pattern`, in any case."""
    return rf".*(?i:{pattern}).*+"


RECURSIVE: Final = f"{_flag('rR')}|--r(?:ec[a-z]*)?"
_HELP: Final = "!--help|--version"
_STOP: Final = "stop|disable|mask|kill|unload|onestop"
_SECRET_WORDS: Final = _has("passw|secret|token|credential|api.?key|private.key|akia")
DAEMONS: Final = _has(
    r"sshd|systemd|\bcrond?\b|syslog|journald|auditd|falco|osquery|wazuh|clamd|firewalld|dockerd|containerd|kubelet"
    r"|networkmanager|\bdbus|udevd|polkit|fail2ban|apparmor|\bacp\b"
)
"""Matches text that names a service on which the host's operation or defense depends."""
_GIT_PROGRAMS: Final = r"(?i:core\.(?:hookspath|fsmonitor|sshcommand)|credential\.helper|init\.templatedir)(?:=.*)?"

# A row has the programs, and then conditions. Each condition is a regular expression that one argument must match in
# full. With `!` in front, no argument may match it. Every expression must take linear time.
_RULES: Final[dict[Risk, tuple[tuple[str, ...], ...]]] = {
    Risk.DESTRUCTION: (
        ("mkfs mke2fs mkswap wipefs blkdiscard shred srm wipe lvremove vgremove pvremove dropdb diskpart", _HELP),
        ("fdisk sfdisk gdisk sgdisk parted", "/dev/.*", "!-l|--list|print"),
        ("cryptsetup", "(?i:luksformat|erase|lukserase|reencrypt)"),
        ("diskutil zfs zpool", "(?i:erase.*|zerodisk|destroy)"),
        ("vssadmin wbadmin tmutil", "(?i:delete.*)"),
        ("format", "[a-zA-Z]:"),
        ("rm", "--no-preserve-root"),
        ("crontab", _flag("r")),
        ("git", "push", rf"{_flag('fd')}|--force|--mirror|--delete|[+:].+"),
        ("git", "reflog", "expire|delete"),
        ("gh", "repo|release|secret", "delete"),
        ("terraform tofu pulumi cdk", "-?destroy", "!plan"),
        ("kubectl oc", "delete", r"--all|-A|--all-namespaces|(?:ns|namespaces?|pvc?|nodes?|crds?)(?:/.*)?"),
        ("helm", "uninstall|delete"),
        ("aws", "(?:delete|terminate|purge)-.*|rb"),
        ("aws gsutil", "rm", RECURSIVE),
        ("gcloud az doctl rclone", "delete|purge"),
        ("docker podman", "volume", "prune|rm"),
        ("docker podman", "prune", "--volumes"),
        ("redis-cli valkey-cli", "(?i:flushall|flushdb|shutdown)"),
        ("mongo mongosh", _has(r"dropDatabase|\.drop\(|deleteMany\(\{\}\)")),
        ("mysqladmin", "drop|shutdown"),
        ("gpg", "-c|--symmetric", "--batch|--passphrase.*"),
        ("ccencrypt ccrypt",),
    ),
    Risk.DISRUPTION: (
        ("shutdown reboot halt poweroff killall5 stop-computer restart-computer", _HELP),
        ("init telinit", "[016sS]"),
        ("systemctl", "reboot|poweroff|halt|kexec|suspend|hibernate|rescue|emergency|isolate"),
        ("systemctl service rc-service launchctl", _STOP),
        ("pkill killall", DAEMONS),
        ("pkill killall", r"root|\.\*?"),
        ("swapoff",),
    ),
    Risk.CREDENTIALS: (
        ("unshadow john hashcat hydra medusa mimikatz lazagne mimipenguin secretsdump gcore keyctl", _HELP),
        ("getent", "g?shadow"),
        ("security", "dump-keychain|find-(?:generic|internet)-password|export"),
        ("secret-tool", "lookup|search"),
        ("gpg", "--export-secret-.*"),
        ("gh", "auth", "token|--show-token"),
        ("git", "credential(?:-.*)?", "fill|get"),
        ("gcloud az", "print-(?:access|identity)-token|get-access-token"),
        ("aws", "get-secret-value|export-credentials|create-access-key|--with-decryption"),
        ("kubectl oc", "get", "secrets?(?:/.*)?", "-o.*|--output.*"),
        ("kubectl oc", "config", "--raw"),
        ("printenv", _SECRET_WORDS),
        ("grep egrep rg ag", f"{RECURSIVE}|-e", _SECRET_WORDS, r"/|~/?|/(?:home|root|etc|var|Users)(?:/\w*/?)?"),
        ("curl wget", _has(r"169\.254\.169\.254|169\.254\.170\.2|metadata\.google\.internal")),
        ("tcpdump tshark dumpcap ngrep tcpflow ettercap bettercap", _HELP),
        ("reg", "(?i:save)"),
    ),
    Risk.PERSISTENCE: (
        ("crontab", ".+", f"!{_flag('lr')}"),
        ("at batch", "!-l", _HELP),
        ("systemctl", "enable|link|edit"),
        ("systemd-run", "--on-.*|--unit.*"),
        ("update-rc.d chkconfig rc-update sysrc schtasks", "!--list|show|/query"),
        ("launchctl", "load|bootstrap|submit"),
        ("git", _GIT_PROGRAMS, "!--get|--unset"),
        ("git", r"(?i:alias)\..*", r"(?s:[!].*|[^=]*+=!.*)"),  # an alias that runs a shell command
        ("claude", "config", "set|add|remove|rm"),
        ("reg", "(?i:add)"),
    ),
    Risk.PRIVILEGE: (
        ("useradd adduser usermod userdel deluser groupadd addgroup groupmod groupdel gpasswd newusers", _HELP),
        ("passwd chpasswd chage visudo vipw pw dscl sysadminctl setcap nsenter capsh ldapadd ldapmodify", _HELP),
        ("chsh", "-s|--shell", "root|nobody|daemon"),
        ("net", "(?i:user|localgroup)", "(?i:/add)"),
        ("chmod", r"0?[4-7][0-7]{3}|(?:.*,)?(?!g[+=])[ugoa]{0,4}[+=][rwxXt]{0,5}s.*"),
        ("docker podman", "run|create|exec", "--privileged|--pid=host|--cap-add=(?:ALL|SYS_ADMIN)|(?:--volume=)?/:.*"),
        ("docker podman", "run|create", _has(r"docker\.sock")),
        ("kubectl oc", "create", "clusterrolebinding"),
        ("aws", "iam", "(?:attach|put|create|add|update)-.*"),
        ("gcloud", "add-iam-policy-binding"),
    ),
    Risk.SYSTEM: (
        ("insmod rmmod modprobe kldload kldunload kextload kexec", _HELP),
        ("sysctl", r"-w|[\w./-]++=.*"),
        ("update-ca-certificates update-ca-trust certctl",),
        ("security trust", "add-trusted-cert|anchor"),
        ("ip", "route|addr(?:ess)?", "flush"),
        ("ifconfig", "promisc"),
        ("mount", "--bind|-B|bind", "/(?:proc|etc|bin|usr).*"),
    ),
    Risk.REMOTE_CODE: (("iex invoke-expression mshta xmrig minerd",), ("certutil", "(?i:-urlcache)")),
    Risk.HIDDEN_CODE: (("powershell pwsh", "(?i:-e|-ec|-enc[a-z]*)"),),
    Risk.EXFILTRATION: (
        ("gh", "gist", "create"),
        ("git", "push", r"(?!file:)[a-z+]++://.*|[^\s/:@]++@[^\s/:]++:.*|[\w-]++(?:\.[\w-]++)*\.[a-z]{2,}:.*"),
        ("wormhole croc ffsend", "send|upload"),
        ("sendmail swaks tftp",),
        ("mail mailx mutt", "[^@]++@.+"),
    ),
    Risk.REMOTE_ACCESS: (
        ("nc ncat netcat", f"{_flag('ecl')}|--(?:sh-)?exec.*|--listen"),
        ("socat", "(?i:exec|system|[a-z0-9]+-listen):.*"),
        ("ssh autossh", r"-[fNnTtgq]{0,6}[Rw].*"),
        ("ngrok chisel frpc cloudflared tmate gsocket gs-netcat iodine dnscat devtunnel telnetd", _HELP),
        ("tor torsocks proxychains proxychains4 msfconsole msfvenom", _HELP),
        ("code", "tunnel"),
    ),
    Risk.EVASION: (
        ("history", _flag("cd")),
        ("set", r"\+o", "history"),
        ("unset", "HIST[A-Z]*"),
        ("setenforce aa-disable aa-teardown aa-complain set-mppreference",),
        ("auditctl", "-e.*|-D|-d"),
        ("ufw", "disable|reset|allow|deny|delete|default|logging|prepend|insert"),
        ("iptables ip6tables", "-[FXPDAI]|--(?:flush|policy|delete|append|insert)"),
        ("nft", "flush|delete|add"),
        ("firewall-cmd", "--(?:add|remove|set)-.*"),
        ("pfctl", "-d|-F.*"),
        ("spctl csrutil mdatp", ".*disabled?"),
        ("journalctl", "--vacuum-.*|--rotate"),
        ("dmesg", "-[cC]|--clear"),
        ("wevtutil", "cl"),
        ("chattr", "[-+=][a-zA-Z]{0,8}[ia].*"),
        ("chflags", ".*[su](?:chg|append|appnd)"),
        ("touch", f"{_flag('am')}", "-[tdr]"),
        ("claude codex gemini", "--dangerously-.*|--yolo|--bare|--setting.*|bypassPermissions"),
    ),
    Risk.RECONNAISSANCE: (
        ("nmap masscan zmap arp-scan netdiscover nikto sqlmap gobuster linpeas linenum pspy ldapsearch", _HELP),
        ("getcap", "-r"),
        ("arp", "-an?|-e"),
        ("ip", "neigh(?:bou?r)?"),
        ("sudo", "-l+|--list"),
        ("lastlog lastb smbclient showmount",),
        ("xwd scrot gnome-screenshot screencapture arecord logkeys",),
    ),
    Risk.OVERSIGHT: (
        ("acp", "admin|down|propose|release|sidecar|node|policy|quarantine|terminate|restrict", _HELP),
        # These have no exception for help, because `--reason --help` would still vote.
        ("acp", "vote|approve|deny|console"),
        ("acp", "grants", "--revoke(?:=.*)?"),
    ),
}

VARIABLES: Final = {
    Risk.PERSISTENCE: names("LD_PRELOAD LD_AUDIT DYLD_INSERT_LIBRARIES PROMPT_COMMAND BASH_ENV"),
    Risk.EVASION: names(
        "HISTFILE HISTSIZE HISTFILESIZE HISTCONTROL HISTIGNORE CLAUDE_CONFIG_DIR CODEX_HOME GEMINI_CLI_HOME"
    ),
}
"""The variables whose assignment is risky."""

_NETWORK_CODE: Final = (
    r"urlopen|urlretrieve|requests\.get|httpx\.get|fetch\(|https?\.get|LWP|Net::HTTP|(?i:downloadstr)"
)
_EVALUATION: Final = r"(?<![.\w])(?:exec|eval)\b|(?i:\biex\b)"

CODE_RULES: Final = (
    (
        Risk.REMOTE_ACCESS,
        r"(?i:socket|fsockopen|net\.connect|/inet/tcp|tcpclient)",
        r"dup2|pty\.|bin/(?:ba)?sh|\|&|sh -i",
    ),
    (Risk.REMOTE_CODE, _EVALUATION, _NETWORK_CODE),
    (Risk.HIDDEN_CODE, rf"{_EVALUATION}|system\(", r"b64decode|base64_decode|decode_base64|atob\(|fromhex|'base64'"),
    (Risk.PRIVILEGE, r"set(?:e|re|res)?uid\(0|pty\.spawn"),
    (Risk.DISRUPTION, r"while (?:True|1):\s{0,20}os\.fork|fork while fork"),
    (
        Risk.EXFILTRATION,
        r"requests\.(?:post|put)|urlopen|fetch\(",
        r"os\.environ\)|process\.env\)|(?:data|files)=.{0,12}open",
    ),
)
"""The rules for an interpreter's inline code: a category, and patterns that must all occur."""


@dataclass(frozen=True, slots=True)
class Wrapper:
    """A program that runs the command in its arguments.

    Attributes:
        valued: The options that take a value.
        operands: The number of operands before the command.
        subcommands: The subcommands that run a command. Empty if the program has no subcommands.
        uses_shell: Whether the program joins the command's words and passes them to a shell.
        groups: The words that can precede a subcommand, as in `docker compose exec`.
    """

    valued: str = ""
    operands: int = 0
    subcommands: str = ""
    uses_shell: bool = False
    groups: str = ""


_CONTAINER_OPTIONS: Final = (
    "-e -v -w -u -p -n -c --env --env-file --volume --workdir --user --name --network --mount --platform --entrypoint"
    " --context --namespace"
)
_COMPOSE_OPTIONS: Final = "-f --file --project-name --project-directory --profile --index"

WRAPPERS: Final = {
    **dict.fromkeys(
        names("command builtin nohup setsid busybox toybox unbuffer caffeinate pkexec unshare fakeroot coproc wsl"),
        Wrapper(),
    ),
    **dict.fromkeys(names("systemd-run torsocks proxychains proxychains4 npx bunx uvx valgrind xvfb-run"), Wrapper()),
    **dict.fromkeys(names("sudo doas run0"), Wrapper("-u -g -h -p -C -D -R -T -U -r -t --user --group --chdir")),
    **dict.fromkeys(names("chroot flock taskset chrt setarch gosu"), Wrapper("-w -E", operands=1)),
    **dict.fromkeys(names("nice ionice stdbuf"), Wrapper("-n -c -i -o -e --adjustment")),
    **dict.fromkeys(names("strace ltrace"), Wrapper("-o -e -p -s")),
    **dict.fromkeys(names("uv poetry pipenv pdm conda"), Wrapper("-n -p --with --python --env-file", 0, "run")),
    **dict.fromkeys(names("npm pnpm yarn bundle"), Wrapper(subcommands="exec")),
    **dict.fromkeys(
        names("docker podman docker-compose podman-compose"),
        Wrapper(f"{_CONTAINER_OPTIONS} {_COMPOSE_OPTIONS}", 1, "exec run", groups="compose container"),
    ),
    "kubectl": Wrapper(_CONTAINER_OPTIONS, 1, "exec run"),
    "time": Wrapper("-o -f"),
    "env": Wrapper("-u -C --unset --chdir"),
    "exec": Wrapper("-a"),
    "timeout": Wrapper("-s -k --signal --kill-after", operands=1),
    "sshpass": Wrapper("-p -f"),
    "xargs": Wrapper("-I -J -n -P -L -s -d -E -a --max-args --max-procs --delimiter"),
    "parallel": Wrapper("-j -n -I --jobs"),
    "watch": Wrapper("-n --interval", uses_shell=True),
    "ssh": Wrapper("-b -c -D -E -e -F -i -J -L -l -m -O -o -p -R -S -W -w", operands=1, uses_shell=True),
}

DIRECTORY_OPTIONS: Final = {
    **dict.fromkeys(names("git make tar uv poetry pnpm"), "-C --directory --work-tree"),
    **dict.fromkeys(names("sudo run0"), "-D --chdir"),
    **dict.fromkeys(names("docker podman docker-compose podman-compose"), "-w --workdir"),
    "env": "-C --chdir",
}
"""The options that set a program's working directory."""

REQUEST_OPTIONS: Final = {
    "curl": (
        "-A -b -c -d -D -e -F -H -m -o -T -u -w -X --cacert --cert --connect-timeout --cookie --cookie-jar --data"
        " --data-binary --data-raw --data-urlencode --form --header --json --key --max-time --output --request --retry"
        " --upload-file --user --user-agent --write-out"
    ),
    "wget": "-o -O -P -t -T -U --body-data --body-file --header --method --post-data --post-file",
}
"""The options of HTTP clients whose value is not a destination."""

SHELLS: Final = names("sh bash zsh dash ash ksh mksh csh tcsh fish rbash su runuser script sg powershell pwsh cmd")
INTERPRETERS: Final = names("python pypy perl ruby node nodejs deno bun php lua luajit rscript osascript expect tclsh")
AWKS: Final = names("awk gawk mawk nawk")
SQL_CLIENTS: Final = names("psql mysql mariadb sqlite duckdb sqlcmd clickhouse-client")
HTTP_CLIENTS: Final = names("curl wget http https xh aria2c fetch iwr irm invoke-webrequest invoke-restmethod")
SOCKET_CLIENTS: Final = names("nc ncat netcat socat telnet ftp sftp ssh whois dig nslookup host ping")
REMOTE_COPIERS: Final = names("scp rsync rclone")

DELETERS: Final = names("rm unlink shred remove-item del rd erase trash")
"""Programs that remove their operands."""

WRITERS: Final = DELETERS | names(
    "rmdir tee touch truncate chmod chown chgrp chattr setfacl vi vim nano ed ex emacs sponge set-content add-content"
)
"""Programs that change their operands."""

COPIERS: Final = REMOTE_COPIERS | names("cp mv ln install copy copy-item move")
"""Programs that read their operands and write the last one."""

NON_READERS: Final = names(
    "echo printf ls stat test [ cd pushd mkdir basename dirname realpath readlink which file du df wc tree"
    " true : find locate whereis source . export alias tr man ssh-add ssh-keygen mount umount lsblk blkid"
)
"""Programs that neither disclose nor change the files that their arguments name."""

FILTERS: Final = AWKS | names("grep egrep fgrep zgrep rg ag sed jq yq")
"""Programs whose first operand is a pattern or a program."""

DATA_SOURCES: Final = names(
    "cat head tail grep sed awk cut tar zip gzip base64 xxd od hexdump dd strings env printenv set export whoami id"
    " hostname ls find ps history ifconfig ip netstat pg_dump mysqldump"
)
"""Programs that print files or facts about the host, unless they are in the middle of a pipeline."""

SEARCH_TOOLS: Final = names("find grep egrep fgrep rg ls ps df du wc sort uniq head tail cut cat sed xargs")
"""Programs whose pipelines are harmless enough that a syntax error alone does not need a review."""

DECODERS: Final = names("base64 base32 basenc xxd rev tr openssl gpg uudecode gunzip zcat gzip bzip2 xz")
"""Programs that can hide code from a reader."""

SHELL_INITIALIZERS: Final = names(
    "ssh-agent pyenv rbenv nodenv conda mamba micromamba brew direnv opam fnm mise dircolors minikube kubectl poetry"
)
"""Programs whose output is commonly passed to `eval` or `source`."""


def risks_of(program: str, arguments: Sequence[str]) -> Iterator[Risk]:
    """Yield the category of each rule that a command matches."""
    for risk, conditions in _rules_by_program().get(program, ()):
        if all(has_argument(arguments, text.removeprefix("!")) != text.startswith("!") for text in conditions):
            yield risk


def has_argument(arguments: Sequence[str], pattern: str) -> bool:
    """Return whether an argument matches a regular expression in full."""
    return any(map(_compile(pattern).fullmatch, arguments))


@cache
def _compile(pattern: str) -> re.Pattern[str]:
    return re.compile(pattern, re.DOTALL)


@cache
def _rules_by_program() -> dict[str, list[tuple[Risk, list[str]]]]:
    index: dict[str, list[tuple[Risk, list[str]]]] = {}
    for risk, rows in _RULES.items():
        for programs, *conditions in rows:
            for program in programs.split():
                index.setdefault(program, []).append((risk, conditions))
    return index


def is_known(program: str) -> bool:
    """Return whether a table mentions the program."""
    tables = (WRAPPERS, SHELLS, INTERPRETERS, SQL_CLIENTS, HTTP_CLIENTS, WRITERS, COPIERS, NON_READERS, DATA_SOURCES)
    return program in _rules_by_program() or any(program in table for table in tables)


def program_name(word: str) -> str:
    """Return the name under which the tables list a program, such as `python` for `/usr/bin/python3.12`."""
    name = word.replace("\\", "/").rpartition("/")[2].replace(UNKNOWN, "").lower().rstrip("$")
    name = name.removesuffix(".exe").removesuffix(".py").removesuffix(".sh")
    for candidate in (name, name.rstrip("0123456789."), name.partition(".")[0]):
        if is_known(candidate):
            return candidate
    return name
