"""Recognizes a credential by its position, such as after `password=`. `secrets` recognizes one by its prefix.

Anyone can put any text in such a position, and a mask must not hide from an approver where a call goes or what it
runs. A credential therefore ends where a shell would end it, and text that reads as an address, a path or a program is
none (see `_credential_in`).

These rules are part of protocol 4, because a voter refuses a call that it would have masked differently. Every search
takes linear time. NUL stands for text that has a mask already, and belongs to no credential.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from functools import cache, lru_cache
from itertools import groupby
from operator import itemgetter
from typing import Final, NamedTuple

from replication._util.patterns import atomic_repeat
from replication.protocol.schema.secrets import PRIVATE_KEY, Secret

PASSWORD: Final = "password"  # noqa: S105
CREDENTIAL: Final = "credential"
JWT: Final = "jwt"

DOUBTFUL: Final = "doubtful"
"""The position after a name that has other meanings too, such as `token`. Only a long and odd word counts there."""

MIN_LENGTH: Final = 3
MAX_LENGTH: Final = 8192
"""The greatest length of one credential. A longer one counts only up to here."""

MAX_NAME_LENGTH: Final = 48
_SHORT_BYTES: Final = 1024

WRAPPERS: Final = ("value", "old", "new", "current", "plain", "text")
"""The keys below a name such as `password` that still hold the credential."""

REPEATS: Final = ("again", "confirm", "confirmation", "repeat", "retype", "verify")
"""The keys under which a form repeats the password beside them."""

_SUFFIX: Final = (
    r"(?:[_.-]?(?:again|base|code|confirm(?:ation)?|data|dev|hash|live|new|old|prod(?:uction)?|repeat|staging|string"
    r"|test|value|\d))?s?"
)
_STEMS: Final = ("pass", "pw", "pin", "otp", "cv[cv]", "secret", "key", "token", "credential", "auth", "cookie", "sig")
_NO_PROSE: Final = r"(?![a-z]|[.,;]? (?!is\W|was\W|value|[\w:]{1,40}=)[a-z0-9])"
_NAME_HINTS: Final = (
    *(f"{stem}(?:word|wd|d|phrase|code|nature|orization)?{_SUFFIX}{_NO_PROSE}" for stem in _STEMS),
    *("-(?<![a-z0-9]-)[a-z-]", r"set[a-z]{0,3}\s++[a-z0-9.]*+_", r"env\s++[a-z0-9.]*+_", "requirepass", "login"),
)
"""What a text with a name has in lower case: the name outside prose, or something that `_takes_operand` accepts."""

_SLASHES: Final = r":\\?/\\?/"
_URL_HINT: Final = _SLASHES + r"(?>(?:[^\s@:]{0,256}+:){0,4})[^\s@:]{0,256}+@"
_WORD_START: Final = r"(?:(?<![a-z])|(?-i:(?<=[a-z])(?=[A-Z]))|(?<=\\[nrt]))"
_NAME: Final = rf"""(?=[abcdefikmnoprst])
    (?: (?P<harmless> {_WORD_START} (?:page|next|to|from|in(?:put)?|out(?:put)?|buy|sell)[_-]?token | boarding[_-]?pass
                    | prior[_-]?authorization | (?<=--)(?:no|ask|prompt)-[a-z-]{{1,24}}+ | (?<=---[ ])PASS )
      | (?P<{PASSWORD}> pass[_-]?(?:word|wd|phrase|code) | (?:admin|db|key|require|root|ssh|store)pass
                      | {_WORD_START} (?:pass|pwd|pw|pin|t?otp|cv[cv]) )
      | (?P<{CREDENTIAL}> (?:access|account|api|app|application|auth|client|encryption|master|private|secret
                            |session|signing|subscription) [ _.-]? key
                        | (?:access|api|auth|private|refresh|security|session) [ _.-]? token | secret )
      | (?P<{DOUBTFUL}> token | credential | authorization | cookie
                      | {_WORD_START}auth | (?<=[?&])(?:key|sig|signature)
                      | (?:(?<=amz-)|(?<=,[ ])(?=signature=))signature ) )
    {_SUFFIX}"""
"""The end of a name under which a credential stands, as in `DB_PASSWORD`, `x-api-key` or `clientSecret`."""

_QUOTE: Final = r"""(?:\\{0,7}+["'])"""
"""A quote, which is escaped if the text is itself quoted, as JSON often is."""

_INNER_AMPERSAND: Final = r"""&{1,3}+ (?=[^\s\0"'`;=/\\<>|]{1,64}+(?:["';\n\\]|\Z))
    (?!\$?(?-i:[a-z][a-z0-9._-]*+|[A-Z_]++|[A-Z][a-z]++(?:-[A-Z][a-z]++)?)(?:["';\n\\&]|\Z))"""
"""An ampersand inside a random password: the rest of the value is one word, which no command resembles."""

_WORD: Final = atomic_repeat(
    r"""[^\s\0"'`;&|<>(){}\[\],\\$%?] | [(){}\[\],](?=[\w!\#*+@^~-])(?![a-z_]{1,40}+=[^=])"""
    r"""| \\(?![nrt"'\\\s]) | \$(?![({]) | %(?!26) | \?(?![\w-]{1,40}=) | """ + _INNER_AMPERSAND
)
_QUOTED: Final = atomic_repeat(r"(?!(?P=quote)) (?:\\[^\n\0]|[^\n\0])")
_CODE: Final = r"[a-z_][\w.]{0,80}+ [(\[] [^\n)\]]{0,80}+ [)\]] (?![a-z0-9])"
_VALUE: Final = rf"""
    (?: [bru]? (?P<quote>{_QUOTE}) (?P<quoted>{_QUOTED}) (?P=quote)
      | (?<==) \{{ (?P<braced>[^\n\0{{}}"':]++) \}} (?=;)
      | (?>{_QUOTE}?) (?![{{\[=:]|{_CODE}) (?P<word>{_WORD}) )"""

_NAME_WITH_SEPARATOR: Final = rf"""(?P<name>{_NAME})
    (?: :[ ] (?: str[ ]=[ ] | [|>]-?(?:\n|\\n)[ ]++ )
      | {_QUOTE}? (?:\]|%5D)? (?: (?:=|%3[AD]) (?:[ ]++(?={_QUOTE}))? | [ \t]{{0,40}}+ (?:=>|:=|[:=]) [ \t]*+ )
      | (?:[ ][\w:]++=[^<>\n]{{1,200}}+)? > (?: <!\[CDATA\[ | (?=[^<>\n]{{1,200}}+</) )
      | {_QUOTE}? (?>(?:[,\s]|\\n){{1,40}}) {_QUOTE}? value {_QUOTE}? [ ]?[:=][ ]?
      | [ ] (?:is|was) :? [ ] (?={_QUOTE}?[^\s\d]{{0,40}}+\d)
      | (?P<loose> [ \t]++ | {_QUOTE} ,\s{{0,40}}+ (?={_QUOTE}) ) )"""
_IS_NO_NAME: Final = r"""\w[/:]\w*+:\Z | ://[^/?\#;,"'\\]*+\Z | \A\w++=\w*+:\Z"""
"""A word that ends like a name with its separator, but is a path, a host or a value, as in `/etc/passwd: denied`."""

_IS_SENTENCE: Final = r":[ ] (?-i:[A-Za-z](?:[a-z]{0,7}|[a-z]{0,16}(?:tion|ed|ing))) [ ][a-z]"
"""What follows a name in a message, such as `secrets: the call has one` or `password: must be longer`."""

_FLAT_JSON: Final = rf"[\[{{] \s*+ {_QUOTE} [^\[\]{{}}]*+"
_KEY_LINES: Final = atomic_repeat(r"(?>(?:\s|\\++[nr]){1,40}) [a-z0-9+/]{40,}+")
_COMMAND: Final = atomic_repeat(r"""'[^'\n]{0,256}+' | "[^"\n]{0,256}+" | [^\n;|&\\] | &(?![&\s]) | \\\\\\n | \\[^n]""")
_OPTIONS: Final = {
    "mysql|mariadb": r"\s(?-i:-p)(?!\s)",
    "sshpass|mongo|login": r"\s(?-i:-p)[ ]*+",
    "redis-cli|valkey-cli": r"\s-a[ ]++",
    "sqlcmd|ipmitool|unzip|mosquitto": r"\s(?-i:-P)[ ]*+",
    "ldap": r"\s(?-i:-w)[ ]*+",
    "smbclient|rpcclient": r"""\s-U[ ]*+["']?[^\s%]{0,80}+%""",
    "http ": rf"""\s(?:-a|--auth)[ =]++{_QUOTE}?[^\s:"']{{1,80}}+:""",
    "curl": rf"""\s(?:-[a-z]{{0,8}}u|--(?:proxy-)?user)[ =]*+{_QUOTE}?[^\s:"']{{0,80}}+:""",
}
"""For some programs, what precedes a password. The same short options mean other things to other programs."""


class _Context(NamedTuple):
    """A pattern whose last group is a credential. It applies only if `hint` occurs in the text in lower case."""

    hint: str
    kind: str
    pattern: str


_RULES: Final = (
    # The last @ ends the password. A slash ends it too, if the text before it can be a host with its port.
    _Context(_URL_HINT, PASSWORD, _SLASHES + r"""[^\s:/?\#\\"'<>]*+ : (?P<inside> [^\s\0/?\#\\"<>]{1,256} )@"""),
    _Context(
        _URL_HINT,
        PASSWORD,
        r"""(?<!http)(?<!https)://[\w.-]*+ : (?!\d*+[/?\#])"""
        r"""(?P<inside>[^\s\0:\\"<>@]{0,256}+(?:@[^\s\0:/\\"<>@]*+(?=@))?)@""",
    ),
    _Context(_URL_HINT, CREDENTIAL, r"://(?=[a-z]*+\d) (?P<inside>[a-z0-9]{20,}+) (?::(?:x-oauth-basic)?)?@"),
    _Context(r"@tcp\(|@unix\(", PASSWORD, r"(?<![\w-])[\w-]++ : (?P<inside>[^\s\0:\"']{1,256}) @(?:tcp|unix)\("),
    _Context("jdbc:|sqlplus", PASSWORD, r"(?:jdbc:oracle:\w++:|sqlplus[ ]++) \w++ / (?P<inside>[^\s\0/@\"']++)"),
    _Context(
        "authorization", CREDENTIAL, rf"authorization {_QUOTE}?\]?[ ]*+[:=,][ ]*+{_QUOTE}? [a-z]{{3,16}}[ ]++ {_VALUE}"
    ),
    _Context("digest ", CREDENTIAL, rf"digest[ ]username=[^\n]{{1,400}}? response= {_VALUE}"),
    _Context("auth ?=", PASSWORD, rf"auth[ ]?=[ ]?\w{{0,16}}+\( [^,()\n]{{1,80}}+ ,[ ]? (?={_QUOTE}) {_VALUE}"),
    _Context("curl", DOUBTFUL, r"""curl[ ]++(?:-\w++[ ]++){0,4}?-u[ ]*+ (?P<inside>[\w-]++) :(?![^\s"'])"""),
    _Context("curl", DOUBTFUL, rf"[ ]-b[ ]++{_QUOTE}?[\w.-]++= (?P<inside>{_WORD})"),
    _Context(
        r"password\W{1,8}:",
        PASSWORD,
        rf"""password {_QUOTE}:[ ]?{_QUOTE} (?P<first>[^\n\0"'\\]{{1,256}}+) {_QUOTE},\s{{0,40}}+"""
        rf"{_QUOTE}(?:{'|'.join(REPEATS)}){_QUOTE}:[ ]?{_QUOTE} (?P<inside>(?P=first)) {_QUOTE}",
    ),
    _Context("bearer", DOUBTFUL, rf"{_WORD_START} bearer (?:[ ]++|%20) {_VALUE}"),
    _Context("basic", DOUBTFUL, rf"{_WORD_START} (?-i:Basic)[ ]++ (?P<inside>[a-z0-9+/]{{12,}}+=*+) (?![\w.@:-])"),
    _Context(
        "identified.by|securestring", PASSWORD, rf"(?:identified[ ]by|-securestring)[ ]++(?:-string[ ])? {_VALUE}"
    ),
    _Context("hooks", CREDENTIAL, r"(?:hooks\.slack\.com/\w++/\w++/\w++|/api/webhooks/\d++)/ (?P<inside>[\w-]{16,}+)"),
    _Context("/bot", CREDENTIAL, r"/bot\d++: (?P<inside>[\w-]{30,}+)"),
    _Context(
        "eyj",
        JWT,
        r"(?:(?<![\w-])|(?<=%[0-9a-f]{2})|(?<=\\[nrt]))"
        r"(?P<whole> (?-i:eyJ)[\w-]{8,}+"
        r"(?:(?:\.[\w-]*+){3}\.[\w-]{16,}+ | \.[\w-]{2,}+\.(?:[\w-]{16,}+|(?![\w-]))) )",
    ),
    # A key that is cut off, or that has header lines. Only lines as long as base64 has them count.
    _Context(
        "key--",
        PRIVATE_KEY,
        r"-----BEGIN[ A-Z]{0,12}PRIVATE\ KEY----- (?:[\w:,\s-]|\\++[nr]){0,160}?"
        rf"(?P<whole> [a-z0-9+/]{{40,}}+ {_KEY_LINES} )",
    ),
)

_COOKIES: Final = rf"cookie {_QUOTE}? [ :=]++ {_QUOTE}?" + atomic_repeat(rf"[\w.-]++ = {_WORD} (?:;[ ]?)?")

_ALL_HINTS: Final = (*_NAME_HINTS, *"|".join((*_OPTIONS, *(rule.hint for rule in _RULES))).split("|"))

_BREAK: Final = r"[\s\0;&|<>`,] | \$[({]"
_RUNS_MORE: Final = r"[\0`\n\r] | \$[({] | \A(?=[^;&|<>]*+[;&|<>])\S*+\s"
"""What makes several words more than a passphrase: a substitution, a new line, or both a space and an operator."""

_NO_CREDENTIAL: Final = r"""
    true|false|null|none|nil|undefined|yes | [*xX.\u2022\u2026]++ | (?-i:\$[A-Z_][A-Z0-9_]*+|%[A-Z_]++%)
    | \{.*\} | <.*> | \d++:\d++ | [\s,:\[\]{}]++"""
_IS_ORDINARY: Final = r"""
    .{0,7} | (?-i:[A-Za-z][a-z_-]{0,18} | [A-Z]++-\d{1,8} | [a-z0-9_/-]++\.[a-z]{2,4}) | \d{1,11}(?:/.*)?
    | [\w.-]++=[^=].* | 0x[0-9a-f]{40} | .*\s.*"""
"""The ordinary values in a `DOUBTFUL` position: a word, a ticket, a file, a number, a setting or a wallet."""

_IS_ADDRESS: Final = r"""
    :// | @(?!\d++\.)[\w-]++(?:\.[\w-]++)*?\.[a-z]{2,24}(?![\w-]) | \A(?:~|\.\.?)?/(?-i:[a-z._-]++(?:/|\Z)|\Z)
    | \A[a-z]:\\
    | \A(?:[\w-]++\.){1,8}?(?:com|net|org|io|ai|dev|app|gov|edu|example|internal|local)(?![\w.-])
    | (?:\A|@)\d++(?:\.\d++){3}(?![\w.])"""
_PROGRAMS: Final = (
    "bash|chmod|chown|curl|dd|docker|eval|exec|halt|kill|killall|kubectl|ln|mkfs|mv|nc|ncat|node|perl|php|pkill"
    r"|poweroff|powershell|pwsh|python[\d.]*|reboot|rm|rsync|ruby|scp|sh|shred|shutdown|socat|ssh|sudo|systemctl|wget|zsh"
)
_IS_OPERAND: Final = rf"""
    \A(?: (?:[^@]*+@)?(?:[\w-]++\.){{1,8}}[a-z]{{2,12}}(?:[:/]|\Z) | (?:--?[a-z]{{1,16}}|(?-i:{_PROGRAMS})|localhost)\Z
         | (?:~|\.\.?)/ | /[a-z._-]{{1,24}}+(?:/|\Z) | (?:host|server|to|url|user)[=:] )"""
"""What a shell could take for a host, an option, a path or a command, if it stands as a word of its own."""


@cache
def _compiled(pattern: str) -> re.Pattern[str]:
    """Compile a pattern when it is first needed, which for most commands and most patterns is never."""
    return re.compile(pattern, re.VERBOSE | re.IGNORECASE | re.ASCII)


@cache
def _any_hint() -> re.Pattern[bytes]:
    """Return one pattern for all hints. It is fast because it has one branch for each first character."""
    by_start = groupby(sorted(set(_ALL_HINTS)), itemgetter(0))
    branches = (f"{start}(?:{'|'.join(hint[1:] for hint in hints)})" for start, hints in by_start)
    return re.compile("|".join(branches).encode())


@cache
def _each_hint(hints: tuple[str, ...]) -> list[re.Pattern[bytes]]:
    """Return one pattern for each hint. In a long text, that is faster, because each search skips to a literal."""
    return [re.compile(hint.encode()) for hint in dict.fromkeys(hints)]


def may_have_credentials(encoded: bytes) -> bool:
    """Return False if text or JSON certainly has no credential. This is much faster than a search."""
    lowered = encoded.lower()
    if len(lowered) <= _SHORT_BYTES:
        return _any_hint().search(lowered) is not None
    return any(hint.search(lowered) for hint in _each_hint(_ALL_HINTS))


def position_of(name: str) -> str:
    """Return `PASSWORD`, `CREDENTIAL` or `DOUBTFUL` if a credential can stand under a name, and otherwise ""."""
    return _position_after(name[-MAX_NAME_LENGTH:])


@lru_cache(1024)
def _position_after(name: str) -> str:
    match = _compiled(rf"{_NAME}\Z").search(name)
    return "" if match is None or match["harmless"] else match.lastgroup or ""


def find_credentials(text: str, position: str = "", before: str = "") -> list[Secret]:
    """Return the credentials in a text, in order. They do not overlap.

    Args:
        text: Any text.
        position: The result of `position_of` if the whole text is the value under a name.
        before: The text that it follows, which is its name with ": ", or the earlier arguments of a command.
    """
    is_operand = bool(before) and not before.endswith(": ")
    found = _credential_in(text, range(len(text)), position, is_apart=is_operand) if position else []
    encoded = (whole := before + text).encode("ascii", "replace")
    if len(encoded) > _SHORT_BYTES or may_have_credentials(encoded):
        searched = (item for item in _search(whole, encoded.lower()) if item.start >= len(before))
        found += (Secret(item.kind, item.value, item.start - len(before)) for item in searched)
    return found and merged(text, found)


def merged(text: str, candidates: Iterable[Secret]) -> list[Secret]:
    """Return the credentials of a text in order, with one in place of several that overlap."""
    spans: list[tuple[str, int, int]] = []
    for item in sorted(candidates, key=lambda item: (item.start, -item.stop)):
        if spans and item.start < spans[-1][2]:
            spans[-1] = *spans[-1][:2], max(spans[-1][2], item.stop)
        else:
            spans.append((item.kind, item.start, item.stop))
    return [Secret(kind, text[start:stop], start) for kind, start, stop in spans]


def _search(text: str, lowered: bytes) -> Iterator[Secret]:
    def applies(hint: str) -> bool:
        return any(pattern.search(lowered) for pattern in _each_hint(tuple(hint.split("|"))))

    for rule in _RULES:
        for match in _compiled(rule.pattern).finditer(text) if applies(rule.hint) else ():
            yield from _credential_of(match, rule.kind)
    spaced = ""
    for programs, option in _OPTIONS.items():
        if not applies(programs):
            continue
        # A list of arguments in JSON reads like a command line once its commas and their quotes are spaces.
        spaced = spaced or _compiled(rf"{_QUOTE},\s{{0,40}}+{_QUOTE}").sub(lambda gap: " " * len(gap[0]), text)
        command = rf"{_WORD_START} (?:{programs.replace(' ', '[ ]')}) {_COMMAND}"
        for match in _compiled(command).finditer(spaced):
            if given := _compiled(option + _VALUE).search(spaced, *match.span()):
                yield from _credential_of(given, PASSWORD)
    for match in _compiled(_COOKIES).finditer(text) if applies("cookie") else ():
        for cookie in _compiled(rf"=(?P<inside>{_WORD})").finditer(text, *match.span()):
            yield from _credential_of(cookie, DOUBTFUL)
    hits = sorted(hit.start() for hint in _each_hint(_NAME_HINTS) for hit in hint.finditer(lowered))
    yield from _named(text, hits)


def _windows(hits: list[int]) -> Iterator[tuple[int, int]]:
    """Yield the disjoint ranges of a text in which the names behind some hints stand with their separators."""
    start = stop = 0
    for hit in hits:
        if hit - MAX_NAME_LENGTH > stop:
            yield start, stop
            start = hit - MAX_NAME_LENGTH
        stop = hit + _SHORT_BYTES
    yield start, stop


def _named(text: str, hits: list[int]) -> Iterator[Secret]:
    """Yield the credentials that follow their names, as in `password=`, `"api_key": ` and `--token `."""
    start = 0
    pattern = _compiled(_NAME_WITH_SEPARATOR)
    for name in (name for window in _windows(hits) for name in pattern.finditer(text, *window)):
        if name.start() < start:  # It is part of a value.
            continue
        start, end = name.end(), name.end("name")
        position = PASSWORD if name[PASSWORD] else CREDENTIAL if name[CREDENTIAL] else DOUBTFUL
        words = text[max(end - 3 * MAX_NAME_LENGTH, 0) : end].replace("\\n", " ").rsplit(maxsplit=5)
        if name["harmless"] or _compiled(_IS_NO_NAME).search(words[-1][-MAX_NAME_LENGTH:] + text[end]):
            continue
        if name["loose"] and not _takes_operand(words) and not (name[PASSWORD] and text.startswith(" '", end)):
            if not _compiled(r"""[\[(]\\*["'][\w-]++\Z""").search(words[-1][-MAX_NAME_LENGTH:]):
                continue
            position = DOUBTFUL  # The first of two items can be a name with its value, or one name among others.
        if not name["loose"] and _compiled(_IS_SENTENCE).match(text, end):
            continue
        if not name[PASSWORD] and (text[end:start] == ":" or words[-1] == "--secret"):
            position = DOUBTFUL  # As in `scp a secret:backup`, or in the name of a stored secret.
        if not name["loose"] and (inner := _compiled(_FLAT_JSON).match(text, start)):
            yield from _members(inner, name["name"], position)
        elif value := _compiled(_VALUE).match(text, start):
            yield from _credential_of(value, position)
            start = value.end() if value["word"] else start  # Quoted text can have names of its own.


def _members(inner: re.Match[str], name: str, position: str) -> Iterator[Secret]:
    """Yield the credentials in a flat list or object that stands under a name in JSON text."""
    if inner[0].startswith("["):
        lead = r"[\[,]"
    elif is_collection(name):
        lead, position = f"{_QUOTE}[ ]?:", DOUBTFUL
    else:
        lead = f"{_QUOTE}(?:{'|'.join(WRAPPERS)}){_QUOTE}[ ]?:"
    for member in _compiled(rf"{lead}\s*+(?={_QUOTE}){_VALUE}").finditer(inner.string, *inner.span()):
        yield from _credential_of(member, position)


def is_collection(name: str) -> bool:
    """Return whether each value of an object can be a credential, if the object has a name such as `secrets`."""
    return name.lower().endswith("s") and not name.lower().endswith(("pass", "credentials"))


def _takes_operand(words: list[str]) -> bool:
    """Return whether the last word is a name that needs no colon or equals sign: an option, or a known setting."""
    name = words[-1].replace("'", '"').rpartition('"')[2]
    is_setting = words[-2:-1] in (["set"], ["setx"], ["setenv"], ["ENV"]) and "_" in name
    is_netrc = words[-3:-2] == ["login"] and ("machine" in words or "default" in words)
    return name.startswith("-") or name == "requirepass" or is_setting or is_netrc


def _credential_of(match: re.Match[str], position: str) -> list[Secret]:
    group = match.lastgroup or ""
    start, stop = match.span(group)
    if group == "whole":
        return [Secret(position, match[group], start)]
    if stop - start < MIN_LENGTH:
        return []
    before = match.string[max(start - 3, 0) : start]
    is_apart = group != "inside" and _compiled(r"""\s\\?["']?\Z""").search(before) is not None
    return _credential_in(match.string, range(start, stop), position, is_apart=is_apart)


def _credential_in(text: str, span: range, position: str, *, is_apart: bool = False) -> list[Secret]:
    """Return the part of a value that a mask may hide: all of it, only its first word, or nothing.

    `is_apart` says that a shell would take the value for a word of its own.
    """
    value = text[span.start : min(span.stop, span.start + MAX_LENGTH)]
    if _compiled(_NO_CREDENTIAL).fullmatch(value):
        return []
    first, *others = _compiled(_BREAK).split(value)
    if others and (_compiled(_RUNS_MORE).search(value) or any(_must_show(word, is_apart=True) for word in others)):
        value, is_apart = first, is_apart or text[span.start + len(first)] == " "
    if len(value) < MIN_LENGTH or _must_show(first, is_apart=is_apart):
        return []
    if position == DOUBTFUL and _compiled(_IS_ORDINARY).fullmatch(value):
        return []
    return [Secret(CREDENTIAL if position == DOUBTFUL else position, value, span.start)]


def _must_show(word: str, *, is_apart: bool) -> bool:
    return bool(_compiled(_IS_ADDRESS).search(word) or (is_apart and _compiled(_IS_OPERAND).match(word)))
