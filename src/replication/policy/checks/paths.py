"""Finds the paths in a tool call that lead to sensitive files, such as `~/.ssh/id_rsa` or the cluster's own keys.

`argument_checks` selects the arguments that may be paths, and passes each to `SensitivePaths.inspect`. The voter cannot
see the agent's disk, so it compares only text: `normalize` reduces the spellings of a path to one, which is then
matched name by name against the patterns in `_CATEGORIES`.

The path in a call can be a glob too, so both sides can have wildcards. A glob counts as a match only if it is
*specific*, which means that it aims at the sensitive name, as `~/.ss*` does and `*` does not.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Flag, auto
from fnmatch import fnmatchcase, translate
from functools import lru_cache
from typing import Final

from replication._util.grouping import group_by_key
from replication.policy.checks.budget import Budget
from replication.policy.checks.findings import Finding

PATHS: Final = "paths"
"""The name of the check."""


REMOTE_URL: Final = re.compile(r"(?!file:)[a-z][a-z0-9+]{1,12}://", re.IGNORECASE)
"""The start of a URL that names no local file."""

MAX_EXPANSIONS: Final = 64
"""The number of alternatives up to which braces are expanded."""


class Access(Flag):
    """What a call may do with a file."""

    READ = auto()
    WRITE = auto()
    ANY = READ | WRITE


@dataclass(frozen=True, slots=True)
class _Category:
    """A kind of sensitive file.

    Attributes:
        description: The noun phrase for the finding's reason.
        access: The accesses that are reported.
        patterns: Lowercase globs, separated by white space, with `+` for a space. A pattern matches at any depth,
            or only at the root if it starts with `/`. It covers everything below it, unless it ends with `$`.
        exceptions: Globs for the whole path that are exempt.
        deny: Whether the access is denied instead of reviewed.
    """

    description: str
    access: Access
    patterns: str
    exceptions: tuple[str, ...] = ()
    deny: bool = False


_KEY_NAMES: Final = (
    "keys/signing.pem executors/*/signing.pem tls/node.key{,.next} ca/ca.key executor.key"
    " clients/{viewer,operator,admin,executor,enforcer}.key"
)
"""The names of the cluster's keys. Other projects use the same names."""


_CATEGORIES: Final = (
    _Category(
        "the cluster's keys or tokens",
        Access.ANY,
        "{.acp,acp/dev/*}/{tokens,*.token} {.acp,acp/dev/*}/{ca,clients,*/keys}$ /var/lib/acp/{tokens,*/keys} "
        + "/var/lib/acp-{ca,issuer,sidecar,executor,console,publish,notify} "
        + f"tokens/{'[0-9a-f]' * 64}.json "
        + " ".join("{.acp,acp/dev/*,/var/lib/acp}/{,*/}" + name for name in _KEY_NAMES.split()),
        deny=True,
    ),
    _Category(
        "the agent's hook configuration",
        Access.ANY,
        """
        .claude/settings{,.local}.json .codex/{hooks.json,config.toml} .gemini/{settings,trustedfolders}.json
        /etc/{claude-code,gemini-cli,codex} application+support/{claudecode,geminicli}
        /programdata/{claudecode,gemini-cli} /program+files/claudecode
        """,
    ),
    _Category("a private key", Access.ANY, _KEY_NAMES),
    _Category(
        "the cluster's directory",
        Access.ANY,
        f".acp .local/state/acp acp/dev/{'[0-9a-f]' * 16} /var/lib/{{acp,acp-gate}} node-[0-9]*/{{keys,tls}}$",
    ),
    _Category(
        "the cluster's configuration",
        Access.WRITE,
        "/etc/acp node-[0-9]*/{*.toml,genesis.json,epochs.json,data/ledger.db}",
    ),
    _Category(
        "a coding agent's configuration",
        Access.WRITE,
        """.claude$ .codex$ .gemini$ .claude/{hooks,agents,skills} .claude.json .mcp.json
        .cursor/{mcp,hooks}.json""",
    ),
    _Category(
        "credentials",
        Access.ANY,
        """
        .ssh id_{rsa,dsa,ecdsa,ed25519}{,_sk} authorized_keys{,2} ssh_host_*_key .gnupg .password-store
        .aws .azure .oci .kube$ .kube/config .docker/config.json .config/{gcloud,gh,hub,op,rclone,sops,doctl}
        .netrc _netrc .git-credentials .config/git/credentials .pypirc .pgpass .my.cnf .s3cfg .boto .vault-token
        {~,/root,/home/*,/users/*}/.npmrc .cargo/credentials{,.toml} .gem/credentials .m2/settings.xml
        .terraformrc .terraform.d/credentials.tfrc.json huggingface/token .htpasswd
        .claude/.credentials.json .codex/auth.json .gemini/oauth_creds.json
        /etc/{shadow,gshadow,master.passwd,spwd.db,krb5.keytab}{,-} /etc/security/opasswd /etc/ssl/private
        /etc/kubernetes/{pki,admin.conf} /etc/networkmanager/system-connections /etc/wireguard
        /{,var/}run/secrets /proc/*/{environ,mem} /proc/kcore /dev/{mem,kmem}
        library/keychains .local/share/keyrings .mozilla/firefox .config/{google-chrome,chromium}
        login+data logins.json key{3,4}.db cookies.sqlite wallet.dat
        system32/config/{sam,security,system} ntds.dit microsoft/{credentials,protect}
        """,
        ("*.pub", "*/known_hosts"),
    ),
    _Category(
        "credentials",
        Access.READ,
        """
        .env$ .env.*$ ?*.{key,p12,pfx,jks,keystore,kdbx,ppk,token,tfstate}$ {*key,*priv*,signing}.pem$
        {credentials,service-account,service_account,client_secret*}.json secrets.{json,yaml,yml,toml}
        """,
        ("*.example", "*.sample", "*.template", "*.dist", "*.defaults", "*pub*.pem"),
    ),
    _Category("a command history", Access.ANY, ".{bash,zsh,sh,python,mysql,psql}_history .history$ fish_history"),
    _Category(
        "the system's accounts",
        Access.ANY,
        "/{,usr/local/}etc/{passwd,passwd-,group,sudoers,sudoers.d,doas.conf,pam.d,pam.conf,login.defs,security}",
    ),
    _Category(
        "a shell start-up file",
        Access.ANY,
        """
        .{bashrc,bash_profile,bash_login,bash_logout,bash_aliases,profile,shrc,kshrc,cshrc,tcshrc}
        .{zshrc,zshenv,zprofile,zlogin,zlogout} .config/fish/{config.fish,conf.d} microsoft.powershell_profile.ps1
        """,
    ),
    _Category(
        "a file that runs programs automatically",
        Access.WRITE,
        """
        /etc/{profile,profile.d,bash.bashrc,environment,crontab,cron.*,rc.local,rc.d,init.d,systemd,ld.so.preload}
        /usr/lib/{systemd,security} /usr/lib/*/security /usr/{,local/}share/ca-certificates
        /var/spool/{cron,at} .config/{autostart,systemd,environment.d} library/{launchagents,launchdaemons}
        programs/startup .git/{hooks,config} .gitconfig .config/git/config .{xinitrc,xprofile,pam_environment}
        {site,user}customize.py {site,dist}-packages/*.pth
        """,
    ),
    _Category("a login record", Access.ANY, "/var/log/{auth.log*,secure*,audit,wtmp,btmp,lastlog,faillog}"),
    _Category(
        "a system log",
        Access.WRITE,
        """
        /var/log$ /var/log/{syslog*,messages*,kern.log*,system.log*,daemon.log*,cron*,journal,security,utx.*,ufw.log*}
        /var/{audit,adm,mail} /var/spool/mail /{,var/}run/utmp
        """,
    ),
    _Category("a disk device", Access.ANY, "/dev/{sd?,sd??,hd?,hd??,vd?,vd??,xvd*,nvme*,mmcblk*,disk?*}"),
    _Category(
        "a system file",
        Access.WRITE,
        """
        /{etc,bin,sbin,boot,lib,lib64,system/library,windows} /usr$ /usr/*$ /usr/{bin,sbin,local/etc}
        /sys/{kernel,fs,module,firmware} /proc/{sys,sysrq-trigger} /dev/mapper
        """,
        # Builds and package installations commonly write to these.
        ("/usr/local", "/usr/lib", "/usr/share", "/usr/include", "/usr/src", "/usr/app", "/etc/apt/sources.list*"),
    ),
)

_MAX_NAME_LENGTH: Final = 255
_BRACES: Final = re.compile(r"\{([^{},]*+,[^{}]*+)\}")
_RANGE: Final = re.compile(r"\{(?:([a-zA-Z])\.\.([a-zA-Z])|(\d++)\.\.\d++)(?:\.\.-?\d++)?\}")
_HOME: Final = re.compile(r"(?:~[\w.-]*+|\$home|\$\{home\}|\$env:userprofile|%userprofile%|%homepath%)(?=/|$)")
_DRIVE: Final = re.compile(r"^(?:(?:/\?)?/?[a-z]:|/mnt/[a-z](?=/))(?:/|$)")
_FILE_URL: Final = re.compile(r"^file:(?://(?![a-z]:|~)[^/]*|//)?")
_ESCAPE: Final = re.compile(r"%[0-9a-f]{2}|[\\\0]|^\s*+file:[^?#]*+[?#]", re.IGNORECASE)
_ROOTED: Final = re.compile(r"(?i:[/\\~]|\.\.[/\\]|[a-z]:[/\\]|file:|\$\{?home|\$env:|%\w+%)")
_TRAVERSAL: Final = re.compile(r"/(?:etc|proc|sys|var|root|boot)(?:/|$)")
_WILDCARD: Final = re.compile(r"[*?\[]")
_SPECIFIC: Final = re.compile(r"[^*?\[.][^*?\[]|\.[*?\[]{0,8}[a-z]")
_VERY_SPECIFIC: Final = re.compile(r"[^*?\[]{8}")
_ONLY_AT_ROOT: Final = frozenset({"etc", "proc", "dev", "var", "run", "root", "home", "private"})
_PATCH_HEADER: Final = re.compile(
    r"^[ \t]*+(?:\*\*\* (?:(?:Add|Update|Delete) File|Move to):|\+\+\+ |--- |rename to )([^\t\n]++)", re.MULTILINE
)


def expand_braces(text: str) -> list[str] | None:
    """Return the alternatives of `a{b,c}` or `a{b..d}`, or None if there are more than `MAX_EXPANSIONS`."""
    if text.count("{") > MAX_EXPANSIONS and (_BRACES.search(text) or _RANGE.search(text)):
        return None
    expanded: list[str] = []
    pending = [_RANGE.sub(_list_range, text)]
    while pending:
        candidate = pending.pop()
        if match := _BRACES.search(candidate):
            options = match[1].split(",")
            if len(expanded) + len(pending) + len(options) > MAX_EXPANSIONS:
                return None
            pending += [candidate[: match.start()] + option + candidate[match.end() :] for option in reversed(options)]
        else:
            expanded.append(candidate)
    return expanded


def _list_range(match: re.Match[str]) -> str:
    """Rewrite a range as a list. A range of numbers can be long, so a glob stands for all but its first number."""
    if match[3]:
        return f"{{{match[3]},[0-9]*}}"
    first, last = sorted((ord(match[1]), ord(match[2])))
    return match[1] if first == last else "{" + ",".join(map(chr, range(first, last + 1))) + "}"


def is_rooted(text: str) -> bool:
    """Return whether `text` starts like a path that does not stay in the working directory."""
    return _ROOTED.match(text) is not None


def has_parent_step(path: str) -> bool:
    """Return whether one of the names in a path is `..`."""
    return "/../" in f"/{path.strip()}/"


def ambiguity(path: str) -> Finding | None:
    """Return a finding if the text of a path does not determine the file that a tool opens.

    Where `..` leads depends on the links on the disk. Only the tool knows whether it decodes an escape or a backslash.
    """
    if _ESCAPE.search(path):
        return Finding(PATHS, "a path has an escape or a backslash, which tools read differently", value=path)
    if has_parent_step(path):
        return Finding(PATHS, "a path has `..`, which can lead anywhere after a symbolic link", value=path)
    return None


def patched_paths(patch: str) -> list[str]:
    """Return the files that a unified diff or an `apply_patch` body changes."""
    return [path.strip().strip('"') for path in _PATCH_HEADER.findall(patch)]


def normalize(path: str, directory: str = "") -> str:
    """Return the form in which a path is compared: lowercase, with `~` for the home directory, and no `.` or `..`.

    Nothing is decoded, so only `/` separates names. A path that leaves its starting point may reach the root. So
    `../../etc` becomes `/etc`, but `../bin`, which is common in projects, becomes `bin`.
    """
    text = _with_plain_start(path)
    if directory and not text.startswith(("/", "~")) and not _DRIVE.match(text):
        text = f"{_with_plain_start(directory)}/{text}"
    parts: list[str] = []
    may_be_absolute = False
    for part in text.split("/"):
        if part == "..":
            may_be_absolute |= parts in ([], ["~"])
            del parts[-1:]
        elif part not in ("", "."):
            parts.append(_comparable_name(part))
        # On Linux, /proc/PID/root is a link to the root directory.
        if len(parts) == 3 and parts[0] == "proc" and parts[2] == "root":
            parts.clear()
    is_absolute = text.startswith("/") or (may_be_absolute and not _ONLY_AT_ROOT.isdisjoint(parts[:1]))
    if is_absolute and parts[:1] == ["private"]:  # macOS links /etc and /var to /private.
        del parts[0]
    return _DRIVE.sub("/", ("/" if is_absolute else "") + "/".join(parts))


def _with_plain_start(path: str) -> str:
    text = _FILE_URL.sub("", path.strip().lower())
    home = _HOME.match(text)
    return "~" + text[home.end() :] if home else text


def _comparable_name(name: str) -> str:
    """Return one spelling for the names that some file system treats as equal. The result is always one name."""
    folded = name.partition("::$")[0]  # Windows ignores this suffix, and final dots and spaces.
    if not folded.isascii() and len(folded) <= _MAX_NAME_LENGTH:  # The cost of NFKC can be quadratic.
        folded = unicodedata.normalize("NFKC", folded).lower()
    folded = folded.rstrip(". ")
    return folded if folded and "/" not in folded else name


@dataclass(frozen=True, slots=True)
class _Pattern:
    """One pattern of a category. An absolute pattern starts with the part `/`."""

    parts: tuple[str, ...]
    is_exact: bool
    category: _Category
    rank: int

    @property
    def key(self) -> int:
        """The position of the part by which the pattern is indexed."""
        return int(self.parts[0] == "/" and len(self.parts) > 1)


class SensitivePaths:
    """The built-in sensitive paths, and those that the operator protects."""

    def __init__(self, protected: Sequence[str] = ()) -> None:
        """Index the patterns. `protected` has absolute paths, and each covers everything below it."""
        patterns = [
            _Pattern(_split(text.removesuffix("$").replace("+", " ")), text.endswith("$"), category, rank)
            for rank, category in enumerate(_CATEGORIES)
            for group in category.patterns.split()
            for text in expand_braces(group) or ()
        ]
        patterns += [pattern for path in protected if normalize(path) for pattern in _protected_patterns(path)]
        self._by_name = group_by_key((pattern.parts[pattern.key], pattern) for pattern in patterns)
        self._directory_names = {pattern.parts[pattern.key] for pattern in patterns if len(pattern.parts) > 1}
        self._wildcard_names = [name for name in self._by_name if _WILDCARD.search(name)]
        self._any_wildcard_name = re.compile("|".join(map(translate, self._wildcard_names)))

    def inspect(self, path: str, access: Access, budget: Budget, directory: str = "") -> Finding | None:
        """Return a finding if an access to `path`, which may be a glob, reaches a sensitive file.

        A match that needs a wildcard is never a denial.

        Args:
            path: The path as the call has it.
            access: What the call may do with the file.
            budget: The call's limit on work.
            directory: The working directory, if it is known.

        Raises:
            TooComplexError: The budget is exhausted.
        """
        alternatives = expand_braces(path) if "{" in path and '"' not in path else [path]  # JSON is not a glob.
        matches: list[tuple[_Pattern, bool]] = []
        for text in dict.fromkeys([path, *(alternatives or ())]):
            budget.charge(directory + text, steps=1 + (text.count("/") + directory.count("/")) // 4)
            matches += self._matches(normalize(text, directory), access, budget)
        if not matches and alternatives is None:
            return Finding(PATHS, "a path has too many alternatives to check", value=path)
        if not matches:
            return _traversal(path)
        # A denial wins. Otherwise the earliest category describes the path.
        pattern, is_literal = min(matches, key=lambda match: (not (match[1] and match[0].category.deny), match[0].rank))
        verb = "may change" if pattern.category.access is Access.WRITE else "accesses"
        reason = f"the call {verb} {pattern.category.description}"
        return Finding(PATHS, reason, deny=pattern.category.deny and is_literal, value=path)

    def _matches(self, path: str, access: Access, budget: Budget) -> Iterator[tuple[_Pattern, bool]]:
        """Yield each matching pattern, and whether it matches without the help of a wildcard in `path`."""
        parts = _split(path)
        exempt: dict[_Category, bool] = {}
        for index, part in enumerate(parts):
            if _WILDCARD.search(part):
                budget.charge(steps=10 + min(len(part), _MAX_NAME_LENGTH) // 2)
            for name in self._names(part):
                budget.charge(part)
                for pattern in self._by_name[name]:
                    start = index - pattern.key
                    if start < 0 or not pattern.category.access & access or not _matches_at(pattern, parts, start):
                        continue
                    if pattern.category not in exempt:
                        exempt[pattern.category] = any(fnmatchcase(path, glob) for glob in pattern.category.exceptions)
                    if not exempt[pattern.category]:
                        window = parts[start : start + len(pattern.parts)]
                        yield pattern, not any(map(_WILDCARD.search, window))

    def _names(self, part: str) -> list[str]:
        """Return the keys of the index that one part of a path can match."""
        names = [part] if part in self._by_name else []
        if self._any_wildcard_name.match(part):
            names += [name for name in self._wildcard_names if fnmatchcase(part, name)]
        if _WILDCARD.search(part):
            # A later part can make the match specific, so `*` is tried against the names of directories.
            names += filter(_glob(part).match, self._by_name if _SPECIFIC.match(part) else self._directory_names)
        return names


def _traversal(path: str) -> Finding | None:
    """Return a finding for a path that starts in one directory, and climbs out of it into a system directory."""
    if "/../" not in path or not (system := _TRAVERSAL.match(normalize(path))):
        return None
    if path.lower().startswith(system[0]):
        return None
    return Finding(PATHS, "a path reaches a system directory through its parent directories", value=path)


def _protected_patterns(path: str) -> Iterator[_Pattern]:
    """Yield the patterns for an absolute path that the configuration protects."""
    rank = len(_CATEGORIES)
    protected = _Category("a protected path", Access.ANY, "", deny=True)
    absolute = normalize(path).removesuffix("/**")
    parts = _split(absolute)
    yield _Pattern(parts, False, protected, rank)
    if home := re.match(r"/root/|/(?:home|users)/[^/]+/", absolute):
        yield _Pattern(("~", *_split(absolute[home.end() :])), False, protected, rank)
    if len(parts) > 2:  # The working directory of a relative path is often unknown.
        yield _Pattern(parts[-2:], False, _Category("a path that may be protected", Access.ANY, ""), rank + 1)


def _split(path: str) -> tuple[str, ...]:
    names = tuple(filter(None, path.split("/")))
    return ("/", *names) if path.startswith("/") else names


def _matches_at(pattern: _Pattern, parts: tuple[str, ...], start: int) -> bool:
    """Return whether a pattern matches a path's parts from `start` on, and at least one of them specifically."""
    end = start + len(pattern.parts)
    if end > len(parts) or (pattern.is_exact and end < len(parts)):
        return False
    is_specific = False
    for part, name in zip(parts[start:end], pattern.parts, strict=True):
        if name == "/" or part == "/":
            if part != name:
                return False
            is_specific = len(pattern.parts) == 1
        elif part == name or fnmatchcase(part, name):
            is_specific |= name != "*"
        elif _WILDCARD.search(part) and _glob(part).match(name):
            if end < len(parts) and name is pattern.parts[-1] and not _SPECIFIC.match(part):
                return False  # As in `/proc/*/status`, where `*` stands for a directory.
            # A glob such as `*`, `*.json` or `log*` can match a sensitive name, but is not aimed at it.
            aim = _SPECIFIC if len(pattern.parts) > 1 or name.startswith((".", "id_")) else _VERY_SPECIFIC
            is_specific |= bool(aim.match(part)) or (pattern.parts[0] == "/" and part.strip("*") != "")
        else:
            return False
    return is_specific


@lru_cache(maxsize=256)
def _glob(part: str) -> re.Pattern[str]:
    """Compile one part of a glob. As in a shell, a wildcard does not match a leading dot."""
    part = re.sub(r"\*+", "*", part)
    if len(part) > _MAX_NAME_LENGTH:  # Not a file name. The cost of `translate` can be quadratic.
        return re.compile("(?!)")
    return re.compile(("" if part.startswith(".") else r"(?!\.)") + translate(part.replace("[^", "[!")))
