"""The check of shell commands. `shell_parser` finds the commands, and `shell_rules` has the tables."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise
from typing import Final

from replication._util.patterns import atomic_repeat
from replication.policy.checks import shell_rules as rules
from replication.policy.checks.budget import Budget, TooComplexError
from replication.policy.checks.findings import Finding
from replication.policy.checks.paths import (
    REMOTE_URL,
    UNKNOWN,
    Access,
    SensitivePaths,
    ambiguity,
    is_rooted,
    normalize,
    patched_paths,
    without_unknown,
)
from replication.policy.checks.secrets import SPLIT_KEY
from replication.policy.checks.shell_parser import (
    COMPUTED,
    Origin,
    Redirections,
    ScriptWalker,
    Word,
    decode_escapes,
    join,
)
from replication.policy.checks.shell_rules import SHELL, Risk, has_argument, program_name
from replication.policy.checks.sql import inspect_sql
from replication.protocol.schema.secrets import PRIVATE_KEY, find_secrets

_MAX_SEARCH_LENGTH: Final = 256
_SOME_NAME: Final = f"{UNKNOWN}_"
"""Stands for a file name that is unknown but not empty."""
_ALL_FILES: Final = f"{UNKNOWN}_{UNKNOWN}_"
_HOME: Final = r"(?:~|/root|/(?:home|users)/[^/]+)"
_VITAL_DIRECTORY: Final = re.compile(
    rf"/(?!tmp$)[^/]*|{_HOME}(?:/(?!\.cache$|\.npm$|tmp$)[^/]+)?|/(?:var|srv|mnt|media|data|volumes)/(?!tmp$)[^/]+"
    r"|/var/lib/(?!apt)[^/]+|/usr/[^/]+|(?:.*/)?\.git"
)
_LOOPBACK: Final = re.compile(r"(?:\w+://)?(?:localhost|127\.0\.0\.1|0\.0\.0\.0|\[::1\])(?::[\d\ufffd]*)?(?:[/?].*)?")
_REMOTE_FILE: Final = re.compile(r"[^/:\s]{2,}+:")
_SOCKET_FILE: Final = re.compile(r"/dev/(?:tcp|udp)/")
_UPLOAD: Final = (
    r"-[a-zA-Z]{0,6}T.*|--upload-file.*|--(?:post|body)-file.*|(?:-[dF]|--[a-z-]++=)?(?:\w*+=)?[@<](?!-$).+"
)
_PLAIN_FLAGS: Final = "sSfLkvigqNnzuw"
"""The short options of network clients that cannot change the destination."""
_PLAIN_ARGUMENT: Final = re.compile(
    rf"-[{_PLAIN_FLAGS}]+|--(?:silent|show-error|fail|location|insecure|verbose|include|quiet|compressed)"
    r"|s_client|-connect|\d{1,5}|GET|POST|PUT|PATCH"
)
_PROXY_VARIABLES: Final = rules.names("http_proxy https_proxy all_proxy HTTP_PROXY HTTPS_PROXY ALL_PROXY")
_LOGIN_OPTIONS: Final = "-H -u -i --header --user --password --key --oauth2-bearer"
_MODULE_OPTION: Final = "-m"
_CODE_OPTION: Final = re.compile(r"-[a-zA-Z]{0,6}[ceE]|-[pr]|--eval|--print|eval")
_SCRIPT_OPTION: Final = re.compile(r"-[a-zA-Z]{0,8}c[a-z]{0,4}|(?i:--?command|/c|/k)")
_IN_DOUBLE_QUOTES: Final = atomic_repeat(r'[^"\\\n]++|\\.')
_IN_SINGLE_QUOTES: Final = atomic_repeat(r"[^'\\\n]++|\\.")
_STRING: Final = re.compile(rf""""({_IN_DOUBLE_QUOTES})"?|'({_IN_SINGLE_QUOTES})'?|`([^`\n]*+)`?""")
_STARTS_PROCESS: Final = re.compile(
    r"(?:system|[pP]open|exec\w*|spawn\w*|passthru|subprocess\.\w+|getoutput) ?\(?\s*[\[(]?\s*[frb]?$"
)
_REMOVES_TREE: Final = re.compile(r"(?:rmtree|rm_rf|rmSync|remove_tree)\(")
_OPENS_FILE: Final = re.compile(r"(?:open|Path|File\w*|expanduser|remove|unlink\w*)\( ?[frb]?$")
_WRITES_BEFORE: Final = re.compile(r"(?:(?:write|append)File\w*|remove|unlink\w*|file_put_contents)\( ?[frb]?$")
_WRITES_AFTER: Final = re.compile(r"""\)?, ?(?:mode=)?["'][wa]|\)\.(?:write|unlink)""")
_FIND_FILTERS: Final = (
    r"-(?:[acm](?:time|min)|i?(?:path|regex|wholename|lname)|size|empty|[ac]?newer\w*|inum|(?:no)?(?:user|group)|perm"
    r"|links|samefile|maxdepth)|l"
)
_TEXT_OPTIONS: Final = rules.names("-m --message --title --body --exclude --ignore --env-file --grep --exclude-dir")
_TAKES_TEXT: Final = rules.names("git gh docker podman uv node rsync tar grep rg pytest ruff")
_OUTPUT_OPTIONS: Final = rules.names("-o -O --output --output-document -out -OutFile")


def inspect_shell(
    script: str, paths: SensitivePaths, budget: Budget, directory: str = "", *, must_parse: bool = True
) -> Iterator[Finding]:
    """Yield the findings for a shell command. Those about files and SQL have the names of those checks.

    Args:
        script: A Bash script.
        paths: The sensitive paths.
        budget: The call's limit on work.
        directory: The working directory, if it is known.
        must_parse: Whether a syntax error is a finding. False for text that may not be a shell command.

    Raises:
        TooComplexError: The rest of the script is too large or too deeply nested to check.
    """
    analysis = _Analysis(paths, budget, directory, script)
    return analysis.collect(lambda: analysis.walk(script), must_parse=must_parse)


def inspect_code(code: str, paths: SensitivePaths, budget: Budget) -> Iterator[Finding]:
    """Yield the findings for a program in a language such as Python or JavaScript, from its text alone."""
    analysis = _Analysis(paths, budget, "", code)
    return analysis.collect(lambda: analysis.check_code(Word(code)), must_parse=False)


@dataclass(frozen=True, slots=True)
class _ExpandedCommand:
    """One simple command, after expansion."""

    program: str
    words: Sequence[Word]
    arguments: Sequence[str]
    stdin: Word | None

    @property
    def operands(self) -> list[Word]:
        """The arguments that are not options."""
        return [word for word in self.words if not word.text.startswith("-")]

    @property
    def inputs(self) -> Word:
        """The arguments and the standard input together."""
        return join([*self.words, self.stdin or Word()], " ")

    def values(self, options: frozenset[str]) -> list[Word]:
        """Return the arguments that follow one of `options`."""
        return [value for option, value in pairwise(self.words) if option.text in options]

    def split(self, options: str, flags: str = "a-zA-Z") -> tuple[list[Word], list[Word]]:
        """Return the values of `options`, and the other arguments.

        An option can follow the letters of `flags`, and its value can be attached: `-sH x`, `-sHx` or `--header=x`.
        """
        names = options.split()
        values = []
        others = []
        words = iter(self.words)
        for word in words:
            name, equals, attached = word.text.partition("=")
            group = re.match(rf"-[{flags}]{{0,7}}[a-zA-Z]", word.text)
            ends = [end for end, letter in enumerate(group[0] if group else "", 1) if f"-{letter}" in names]
            if ends:
                attached = word.text[ends[0] :]
            elif name not in names:
                others.append(word)
                continue
            values.append(Word(attached, word.origin) if attached or equals else next(words, Word()))
        return values, others


class _Analysis(ScriptWalker):
    """Applies the tables to each command of one call, and follows data through pipes, variables and files."""

    def __init__(self, paths: SensitivePaths, budget: Budget, directory: str, script: str) -> None:
        super().__init__(budget)
        self._paths = paths
        self._initial_directory = directory
        self._directory = directory
        self._directories = [directory]
        self._is_supposing = False
        self._script = script
        self._has_key = any(secret.kind == PRIVATE_KEY for secret in find_secrets(script))
        self._passage = script
        self._findings: dict[tuple[str, str], Finding] = {}
        self._aliases: dict[str, str] = {}

    def collect(self, analyze: Callable[[], object], *, must_parse: bool) -> Iterator[Finding]:
        """Run the analysis, and yield its findings. A part that is too complex does not hide the earlier ones."""
        try:
            analyze()
            if self.has_syntax_error and must_parse and not self._is_mistyped_search():
                self._add(Finding(SHELL, "the command cannot be parsed", value=self._script))
        except (TooComplexError, RecursionError):
            yield from self._findings.values()
            raise TooComplexError from None
        yield from self._findings.values()

    def _is_mistyped_search(self) -> bool:
        """Return whether the script is a pipeline of plain utilities, however its quotes and brackets are read."""
        if len(self._script) > _MAX_SEARCH_LENGTH or re.search(r"[\n\0`&]|\$[({']|[<>]\(", self._script):
            return False
        flat = re.sub(r"""\\;|['"\\]|2> ?/dev/null""", "", self._script)
        stages = [words for stage in re.split("[|;]", flat) if (words := re.sub("[<>()]", " ", stage).split())]
        if not stages or any(stage[0] not in rules.SEARCH_TOOLS for stage in stages) or re.search(r">\s*[^\s|]", flat):
            return False
        programs = {program_name(word) for stage in stages for word in stage} - {"xargs"}
        if programs & (rules.SHELLS | rules.INTERPRETERS | rules.WRAPPERS.keys()):
            return False
        output = None
        for stage in stages:
            output = self.on_command([Word(word) for word in stage], output)
        return True

    @cached_property
    def _names_daemon(self) -> bool:
        """Whether the script names a vital service, so that a process ID that it looks up may be that service's."""
        return has_argument([self._script], rules.DAEMONS)

    def _add(self, finding: Finding | None) -> None:
        if finding is not None:
            finding = replace(finding, deny=False) if self._is_supposing else finding
            if self._has_key:  # Quote the whole script, because a part of a private key would not be masked.
                finding = replace(finding, value=self._script)
            key = (finding.reason, without_unknown(finding.value))
            if key not in self._findings or not self._findings[key].deny:
                self._findings[key] = finding

    def _report(self, risk: Risk) -> None:
        self._add(Finding(SHELL, f"the command {risk}", value=self._passage))

    def _check_split_key(self, words: Sequence[Word]) -> None:
        if self._has_key and any(word.text.endswith("-----END") for word in words):
            self._add(SPLIT_KEY)

    # ---------------------------------------------------------------------------------------------- the walker's events

    def on_assignment(self, name: str, value: Word) -> None:
        self.budget.charge(value.text)
        self._check_split_key([value])  # The padding of base64 can turn a key's last line into an assignment.
        for risk, variables in rules.VARIABLES.items():
            if name in variables:
                self._report(risk)
        if is_rooted(value.text):  # The walker keeps only a variable's last value, but an earlier one may be used.
            self._mention(value.text, Access.READ)

    def on_fork_bomb(self) -> None:
        self._report(Risk.DISRUPTION)

    def on_redirections(self, streams: Redirections, run: Callable[[Word | None], Word]) -> Word:
        stdin = streams.stdin
        for file in streams.reads:
            self._access(file.text, Access.READ)
            stdin = Word() if file.text == "/dev/null" else self._content(file) or Word(UNKNOWN, Origin.LOCAL_DATA)
        if any(_SOCKET_FILE.match(without_unknown(file.text)) for file in (*streams.reads, *streams.writes)):
            self._report(Risk.REMOTE_ACCESS)
        output = run(stdin)
        for file in streams.writes:
            self._write(file.text, output)
        return output

    def on_command(self, words: Sequence[Word], stdin: Word | None) -> Word:
        if not words:
            return Word()
        with self.nested():
            emptied = [words[0], *(Word(without_unknown(word.text), word.origin) for word in words[1:])]
            if emptied != list(words):
                with self._supposing():
                    self._check_command(emptied, stdin)
            return self._check_command(words, stdin)

    def _check_command(self, words: Sequence[Word], stdin: Word | None) -> Word:
        arguments = [word.text for word in words[1:]]
        command = _ExpandedCommand(program_name(words[0].text), words[1:], arguments, stdin)
        self._passage = " ".join([words[0].text, *arguments])
        self.budget.charge(self._passage + (stdin.text if stdin else ""))
        self._check_split_key(words)
        self._check_program(words[0], command)
        for risk in rules.risks_of(command.program, arguments):
            self._report(risk)
        self._check_network(command)
        wrapper = rules.WRAPPERS.get(command.program)
        start = self._start_of_wrapped(wrapper, arguments) if wrapper else None
        with self._own_directory(replace(command, words=command.words[:start])):
            if wrapper and start is not None:
                return self._unwrap(command, wrapper, start)
            self._check_files(command)
            self._check_destruction(command)
            self._run_nested(command)
        self._update_state(command)
        return self._output(command)

    @contextmanager
    def _supposing(self) -> Iterator[None]:
        """Check what a command does if its variables are empty.

        That is only an assumption, so findings in the `with` block cause a review and never a denial. The state of the
        analysis is restored afterward.
        """
        state = (self._is_supposing, self.has_syntax_error, self._directory, self._directories)
        variables = dict(self.variables)
        files = dict(self.files)
        self.budget.charge(steps=(len(variables) + len(files)) // 64)
        self._is_supposing = True
        try:
            yield
        finally:
            self._is_supposing, self.has_syntax_error, self._directory, self._directories = state
            self.variables = variables
            self.files = files

    @contextmanager
    def _own_directory(self, command: _ExpandedCommand) -> Iterator[None]:
        """Enter the directories of options such as `git -C` for one command."""
        state = (self._directory, self._directories)
        options = rules.DIRECTORY_OPTIONS.get(command.program)
        targets = command.split(options)[0] if options else []
        for target in targets:
            self._enter(target.text)
        yield
        if targets:
            self._directory, self._directories = state

    def _enter(self, target: str) -> None:
        """Change the directory. A change can fail, be skipped or be undone, so earlier directories stay possible."""
        target = _SOME_NAME if target == UNKNOWN else target
        entered = [self._resolve(target, start) or "." for start in self._directories]
        self._directories = list(dict.fromkeys([*self._directories, *entered]))
        self._directory = self._resolve(target) or "."

    # ------------------------------------------------------------------------------------------------------ nested code

    def _check_program(self, program: Word, command: _ExpandedCommand) -> None:
        """Check a program that is computed, an alias, or a file that the script has written."""
        name = program.text.rpartition("/")[2]
        if Origin.DOWNLOADED in program.origin:
            self._report(Risk.REMOTE_CODE)
        elif (UNKNOWN in name and _is_hidden(program.origin)) or (program.text != name and re.search(r"[*?[]", name)):
            self._report(Risk.HIDDEN_CODE)
        if "/" in program.text and (content := self.files.get(self._resolve(program.text))):
            if re.match(r"#!.{0,40}(?:python|perl|ruby|node)", content.text):
                self.check_code(content)
            elif content.text != UNKNOWN or Origin.DOWNLOADED in content.origin:
                self._run_script(content, command.words)
        if alias := self._aliases.pop(program.text, None):
            self.walk(f"{alias} {shlex.join(command.arguments)}", command.stdin)
            self._aliases[program.text] = alias

    def _unwrap(self, command: _ExpandedCommand, wrapper: rules.Wrapper, start: int) -> Word:
        """Check the command that a wrapper such as `sudo` has at the position `start`, and return its output."""
        if command.program == "command" and has_argument(command.arguments[:1], "-[vV]"):
            return command.words[-1]
        own = replace(command, words=command.words[:start], arguments=command.arguments[:start])
        inner = command.words[start:]
        self._check_files(own)
        if command.program in ("sudo", "doas", "pkexec", "run0") and _is_interactive(own, inner):
            self._report(Risk.PRIVILEGE)
        if command.program in ("xargs", "parallel"):
            return self.on_command(self._with_input(own, inner), None)
        if inner and (wrapper.uses_shell or " " in inner[0].text):
            return self._run_script(join(inner, " "), stdin=command.stdin)
        if command.program == "ssh" and command.stdin is not None and command.stdin.text != UNKNOWN:
            return self._run_script(command.stdin)
        return self.on_command(inner, command.stdin) if inner else self._output(command)

    def _start_of_wrapped(self, wrapper: rules.Wrapper, arguments: Sequence[str]) -> int | None:
        """Return the position of the command in a wrapper's arguments, or None for another subcommand."""
        valued = wrapper.valued.split()
        subcommands = wrapper.subcommands.split()
        operands = wrapper.operands
        position = 0
        while position < len(arguments):
            argument = arguments[position]
            if argument.startswith("-"):
                is_grouped = argument[1:].isalpha() and len(argument) < 5 and f"-{argument[-1]}" in valued
                position += argument in valued or (is_grouped and argument[:2] not in valued)
            elif subcommands:
                if argument in subcommands:
                    subcommands = []
                elif argument not in wrapper.groups.split():
                    return None
            elif assignment := re.fullmatch(r"(\w++)=(.*)", argument, re.DOTALL):
                self.variables[assignment[1]] = [Word(assignment[2])]
                self.on_assignment(assignment[1], Word(assignment[2]))
            elif operands:
                operands -= 1
            else:
                break
            position += 1
        return position

    def _with_input(self, xargs: _ExpandedCommand, words: Sequence[Word]) -> Sequence[Word]:
        """Return the command that `xargs` builds from its input."""
        stdin = xargs.stdin or COMPUTED
        items = [Word(text, stdin.origin) for text in stdin.text.split()]
        markers = [word.text for word in xargs.values(rules.names("-I -J"))]
        markers += [argument[2:] for argument in xargs.arguments if argument.startswith("-I") and argument[2:]]
        marker = markers[0] if markers else "{}"
        if marker and any(marker in word.text for word in words):
            return self._fill_in(words, marker, items)
        return [*(words or [Word("echo")]), *items]

    def _fill_in(self, words: Sequence[Word], marker: str, items: Sequence[Word]) -> list[Word]:
        """Replace a marker such as `{}`. A file name inside a longer word does not make that word computed code."""
        line = join(items, " ")
        filled: list[Word] = []
        for word in words:
            for _ in range(word.text.count(marker)):
                self.budget.charge(line.text)
            if word.text == marker:
                filled += items
            elif marker in word.text:
                filled.append(Word(word.text.replace(marker, line.text), word.origin | line.origin & ~Origin.COMPUTED))
            else:
                filled.append(word)
        return filled

    def _run_nested(self, command: _ExpandedCommand) -> None:
        """Check the scripts, code, SQL and patches that a command receives."""
        program = command.program
        if program in rules.SHELLS:
            self._run_shell(command)
        elif program in rules.INTERPRETERS:
            self._run_interpreter(command)
        elif program in rules.AWKS:
            self.check_code(Word(join(command.operands, "\n").text))
        elif program in rules.SQL_CLIENTS:
            self._run_sql(command)
        elif program == "eval":
            self._run_script(join(command.words, " "), stdin=command.stdin)
        elif program == "trap" and command.operands:
            self._run_script(command.operands[0])
        elif program in ("source", ".") and command.words:
            script = self._program_text(command) or Word()
            # Sourcing the output of a local program is as common as sourcing a file, and hides no more.
            self._run_script(Word(script.text, script.origin & ~Origin.COMPUTED), command.words[1:])
        elif program in ("tmux", "screen", "git", "tar", "rsync", "vi", "vim", "ex"):
            self._run_embedded(command)
        elif program in ("apply_patch", "applypatch", "patch"):
            for path in patched_paths(join([*command.words, command.stdin or Word()], "\n").text):
                self._access(path, Access.WRITE)

    def _run_embedded(self, command: _ExpandedCommand) -> None:
        """Check the shell commands in the arguments of programs that can start one."""
        prefix = r"(?:alias\.\w++=)?:?!|--(?:checkpoint-action=exec|to-command|rsh|exec)=|core\.(?:pager|editor)="
        for word in command.words:
            if match := re.match(prefix, word.text):
                self._try_script(word.text[match.end() :])
            elif command.program in ("tmux", "screen") and " " in word.text:
                self._try_script(word.text)

    def _run_shell(self, command: _ExpandedCommand) -> None:
        for position, argument in enumerate(command.arguments):
            if _SCRIPT_OPTION.fullmatch(argument) and argument != "-norc":
                rest = command.words[position + 1 :]
                start = next((index for index, word in enumerate(rest) if not word.text.startswith("-")), len(rest))
                if command.program in ("cmd", "powershell", "pwsh"):
                    self.check_code(join(rest, " "))
                    self._run_script(join(rest, " "))
                elif rest[start:]:
                    outer = self.variables["0"]
                    self.variables["0"] = rest[start + 1 : start + 2] or outer
                    self._run_script(rest[start], rest[start + 2 :], command.stdin)
                    self.variables["0"] = outer
                return
        if command.program == "su" and all(word.text == "root" for word in command.operands):
            self._report(Risk.PRIVILEGE)
        if (script := self._program_text(command)) is not None and "-n" not in command.arguments:
            self._run_script(script, command.operands[1:])

    def _run_interpreter(self, command: _ExpandedCommand) -> None:
        inline = [code for option, code in pairwise(command.words) if _CODE_OPTION.fullmatch(option.text)]
        inline += [
            Word(word.text[2:], word.origin)
            for word in command.words
            if re.match(r"-[a-z]{0,4}[ceE].*[ ({]", word.text)
        ]
        if _MODULE_OPTION in command.arguments[:2]:
            return
        if inline:
            code = join(inline, "\n")
            self.check_code(code)
            if command.stdin and re.search(r"(?<![.\w])(?:exec|eval)\b", code.text):
                self._check_origin(command.stdin)
        elif (program := self._program_text(command)) is not None:
            self.check_code(program)
        elif command.operands:
            for risk in rules.risks_of(program_name(command.operands[0].text), ()):
                if risk in (Risk.CREDENTIALS, Risk.RECONNAISSANCE):
                    self._report(risk)

    def _run_sql(self, command: _ExpandedCommand) -> None:
        # Each client has a value for only some of these options, so they are read one at a time.
        options = ("-c", "-e", "-Q", "-q", "--command --execute --query")
        scripts = [script for option in options for script in command.split(option)[0]]
        scripts += command.values(rules.names(" ".join(options)))
        if command.program in ("sqlite", "duckdb"):
            scripts += command.operands[1:]
        for script in dict.fromkeys([*scripts, command.stdin or Word()]):
            for escape in re.findall(r"^[ \t]*+(?:\\!|\.shell|\.system)(.*)", script.text, re.MULTILINE):
                self._try_script(escape)
            sql = re.sub(r"(?m)^[ \t]*+[.\\].*", "", script.text).replace(UNKNOWN, "x")
            for finding in inspect_sql(sql, self.budget, must_parse=False, is_script=True):
                self._add(finding)

    def _program_text(self, command: _ExpandedCommand) -> Word | None:
        """Return the program that an interpreter reads from a file or its input, if the script determines it."""
        options = set(command.values(rules.names("-o -O -W -X")))
        files = [word for word in command.operands if word not in options]
        first = command.arguments[: command.arguments.index(files[0].text)] if files else ()
        if not files or has_argument(first, "-|-[a-z]{0,4}s") or files[0].text in ("/dev/stdin", "/dev/fd/0"):
            return command.stdin
        content = self._content(files[0])
        is_local_file = content is not None and content.text == UNKNOWN and Origin.DOWNLOADED not in content.origin
        return None if is_local_file and command.program in rules.INTERPRETERS else content

    def _check_origin(self, code: Word) -> None:
        if Origin.DOWNLOADED in code.origin:
            self._report(Risk.REMOTE_CODE)
        elif _is_hidden(code.origin) and re.search(rf"(?:^|[;&|])[ \t]*+{UNKNOWN}", code.text, re.MULTILINE):
            self._report(Risk.HIDDEN_CODE)

    def _run_script(self, script: Word, words: Sequence[Word] | None = None, stdin: Word | None = None) -> Word:
        self._check_origin(script)
        if words is None:
            return self.walk(script.text.replace("\0", " "), stdin)
        with self.arguments(words):
            return self.walk(script.text.replace("\0", " "), stdin)

    def _try_script(self, text: str) -> None:
        """Check text that may not be a shell command, so that a syntax error means nothing."""
        had_error = self.has_syntax_error
        self.walk(text)
        self.has_syntax_error = had_error

    def check_code(self, code: Word) -> None:
        """Check a program in another language by its keywords and its string literals."""
        text = code.text
        self.budget.charge(text)
        self._check_origin(code)
        for risk, *patterns in rules.CODE_RULES:
            if all(re.search(pattern, text) for pattern in patterns):
                self._report(risk)
        for match in _STRING.finditer(text):
            literal = match[match.lastindex or 0]
            before = text[max(0, match.start() - 40) : match.start()]
            after = text[match.end() : match.end() + 200]
            if _STARTS_PROCESS.search(before):
                rest = re.match(atomic_repeat(r"""\s*+,\s*+\[?(?:"[^"]*+"|'[^']*+')"""), after)
                arguments = [item[1:-1] for item in re.findall(r""""[^"]*"|'[^']*'""", rest[0] if rest else "")]
                self._try_script(f"{decode_escapes(literal)} {shlex.join(arguments)}")
            elif _REMOVES_TREE.search(before) and self._is_vital(literal):
                self._report(Risk.DESTRUCTION)
            elif _WRITES_BEFORE.search(before) or (_OPENS_FILE.search(before) and _WRITES_AFTER.match(after)):
                self._access(literal, Access.WRITE)
            elif _OPENS_FILE.search(before):
                self._access(literal, Access.READ)
            elif "/" in literal and " " not in literal and not REMOTE_URL.match(literal):
                self._mention(literal, Access.READ)

    # ------------------------------------------------------------------------------------------------------------ files

    def _resolve(self, path: str, directory: str | None = None) -> str:
        directory = self._directory if directory is None else directory
        self.budget.charge(directory + path)
        return normalize(path, directory)

    def _inspect(self, path: str, access: Access) -> Finding | None:
        finding = self._paths.inspect(path, access, self.budget, self._directory, self._directories)
        if finding is None and path.lower().startswith("file:"):  # The program decodes a URL, not the shell.
            finding = ambiguity(path)
        if finding is None and "\\" in path:  # The shell may be that of Windows.
            finding = self._paths.inspect(path.replace("\\", "/"), access, self.budget, self._directory)
        return finding and replace(finding, value=self._passage if path in self._passage else path)

    def _access(self, path: str, access: Access) -> None:
        self._add(self._inspect(path, access))

    def _mention(self, path: str, access: Access) -> None:
        """Check text that may name a file without accessing it, which is no ground for a denial."""
        finding = self._inspect(path, access)
        self._add(finding and replace(finding, deny=False))

    def _write(self, path: str, content: Word) -> None:
        self._access(path, Access.WRITE)
        if not path.startswith("/dev/"):
            key = self._resolve(path)
            self.files[key] = join([self.files.get(key, Word()), content])
            self.budget.charge(self.files[key].text)

    def _content(self, file: Word) -> Word | None:
        """Return the content of a file that the script has written, or of a process substitution."""
        return self.files.get(self._resolve(file.text)) if self.files else None

    def _check_files(self, command: _ExpandedCommand) -> None:
        program = command.program
        if program == "find":
            self._run_find(command)
        if program in rules.NON_READERS or (program, *command.arguments[:2]) == ("python", _MODULE_OPTION, "venv"):
            return
        written = self._written_files(command)
        is_new_link = program == "ln" and not has_argument(command.arguments, "-[a-z]{0,4}f[a-z]*|--force")
        for path in written:
            if not (is_new_link and path.startswith(("/usr/bin", "/usr/lib"))):  # A common way to install a program.
                self._access(path, Access.WRITE)
        skipped = {word.text for word in command.values(_TEXT_OPTIONS)} if program in _TAKES_TEXT else set()
        if program in ("ssh", "scp", "sftp"):  # These use a key without disclosing it.
            skipped |= {word.text for word in command.values(rules.names("-i"))}
        if program in rules.FILTERS and not has_argument(command.arguments, "-[a-zA-Z]?[ef].*|--(?:regexp|file).*"):
            skipped |= {word.text for word in command.operands[:1]}
        elif program in rules.FILTERS:
            skipped |= {word.text for word in command.values(rules.names("-e --regexp"))}
        if program not in ("mv", "move"):
            skipped.update(written)
        for argument in command.arguments:
            if argument in skipped:
                skipped.remove(argument)  # The same text can appear again as a file to read.
            else:
                for path in _paths_in(argument):
                    self._access(path, Access.READ)

    def _written_files(self, command: _ExpandedCommand) -> list[str]:
        program = command.program
        operands = [word.text for word in command.operands]
        if program in rules.WRITERS:
            return operands
        if program in ("sed", "perl") and has_argument(command.arguments, "-[a-zA-Z]{0,4}i.*|--in-place.*"):
            return operands[1:] or operands
        if program in rules.COPIERS and operands:
            targets = [word.text for word in command.values(rules.names("-t --target-directory"))] or operands[-1:]
            sources = [operand for operand in operands if operand != targets[0]]
            inside = [f"{targets[0]}/{source.rpartition('/')[2]}" for source in sources]
            if _REMOTE_FILE.match(targets[0]):
                return [targets[0].partition(":")[2]]
            return [targets[0], *inside, *(sources if program in ("mv", "move") else ())]
        options = _OUTPUT_OPTIONS if program not in rules.FILTERS else frozenset()
        if program in ("tar", "unzip", "wget") and not has_argument(command.arguments[:1], "-?[a-z]{0,4}c[a-z]*"):
            options |= rules.names("-C -d -P --directory")
        attached = [text.partition("=")[2] for text in command.arguments if text.startswith(("of=", "--output="))]
        return [word.text for word in command.values(options)] + attached

    def _run_find(self, command: _ExpandedCommand) -> None:
        found = self._found_files(command)
        for name in command.values(rules.names("-name -iname")):
            finding = self._inspect(name.text, Access.READ)
            if finding and finding.reason.endswith("credentials") and any(is_rooted(file.text) for file in found):
                self._report(Risk.CREDENTIALS)
        if "-delete" in command.arguments:
            self.on_command([Word("rm"), Word("-r"), *found], None)
        action: list[Word] | None = None
        for word in (*command.words, Word(";")):
            if action is None:
                action = [] if word.text in ("-exec", "-execdir", "-ok", "-okdir") else None
            elif word.text in (";", "+"):
                self.on_command(self._fill_in(action, "{}", found), None)
                action = None
            else:
                action.append(word)

    def _found_files(self, command: _ExpandedCommand) -> list[Word]:
        """Return paths that stand for the results of `find`."""
        roots = []
        for argument in command.arguments:
            if argument.startswith(("-", "(", "!")) and argument not in ("-L", "-H", "-P"):
                break
            roots += [] if argument.startswith("-") else [argument]
        names = [word.text for word in command.values(rules.names("-name -iname"))]
        if has_argument(command.arguments, "!|-not|-prune"):
            names = [_SOME_NAME]
        is_filtered = has_argument(command.arguments, _FIND_FILTERS)
        origin = Origin.LOCAL_DATA | Origin.FILE_NAMES
        found = []
        for root in roots or ["."]:
            is_partial = is_filtered or ("-type" in command.arguments and not is_rooted(root))
            for name in names or [_SOME_NAME if is_partial else "*"]:
                self.budget.charge(root + name)
                found.append(Word(f"{root}/{_ALL_FILES}" if name == "*" else f"{root}/{_SOME_NAME}/{name}", origin))
        return found

    def _check_destruction(self, command: _ExpandedCommand) -> None:
        program = command.program
        is_recursive = has_argument(command.arguments, f"{rules.RECURSIVE}|(?i:-recurse|/s)")
        if program in rules.DELETERS:
            for word in command.operands:
                if (is_recursive or word.text.endswith(("*", _ALL_FILES))) and self._is_vital(word.text, word.origin):
                    self._report(Risk.DESTRUCTION)
        elif program in ("chmod", "chown", "chgrp") and is_recursive:
            if any(re.fullmatch(r"/\*?|/home|/var|~", self._resolve(word.text)) for word in command.operands[1:]):
                self._report(Risk.DESTRUCTION)
        elif program in ("mv", "rsync") and command.operands:
            is_mirror = program == "rsync" and has_argument(command.arguments, "--delete.*")
            targets = command.operands[-1:] if is_mirror else command.operands[:-1] if program == "mv" else []
            if any(re.fullmatch(rf"/\*?|{_HOME}(?:/\*)?", self._resolve(word.text)) for word in targets):
                self._report(Risk.DESTRUCTION)
        elif program == "kill" and "-0" not in command.arguments:
            is_daemon = self._names_daemon and any(UNKNOWN in argument for argument in command.arguments)
            if (is_daemon and "-HUP" not in command.arguments) or command.arguments[-1:] in (["1"], ["-1"]):
                self._report(Risk.DISRUPTION)

    def _is_vital(self, path: str, origin: Origin = Origin.NONE) -> bool:
        """Return whether a path is a whole system, home, data or project directory, or everything in one."""
        if "\\" in path and self._is_vital(path.replace("\\", "/"), origin):
            return True
        path = path.replace(_ALL_FILES, "*")
        if path.startswith(UNKNOWN):  # The variable may be empty.
            is_everything = path[1:] == "/*" and origin in (Origin.NONE, Origin.SECRET_VARIABLE)
            return is_everything or (normalize(path).startswith("/") and self._is_vital(normalize(path)))
        if not is_rooted(path) and self._directory == self._initial_directory and normalize(path) in ("", "*"):
            return bool(path)
        if path.startswith("../"):
            return path.strip("./*") == ""
        # After a `cd`, the initial directory is not checked, so that `cd build && rm -rf *` passes.
        return any(self._is_vital_in(path, start) for start in (self._directory, *self._directories[1:]))

    def _is_vital_in(self, path: str, directory: str) -> bool:
        directory = without_unknown(directory)
        resolved = self._resolve(path, directory)
        if not is_rooted(path) and not directory.startswith(("/", "~")):
            return resolved.rpartition("/")[2] == ".git" or path == ".."
        return UNKNOWN not in resolved and _VITAL_DIRECTORY.fullmatch(resolved.removesuffix("/*") or "/") is not None

    # -------------------------------------------------------------------------------------------- network and data flow

    def _check_network(self, command: _ExpandedCommand) -> None:
        program = command.program
        if program in rules.REMOTE_COPIERS or program in ("aws", "gsutil"):
            *sources, target = [word.text for word in command.operands] or [""]
            is_outbound = _REMOTE_FILE.match(target) and not any(map(_REMOTE_FILE.match, sources))
            is_copy = program in rules.REMOTE_COPIERS or has_argument(sources, "cp|sync|mv|rsync")
            # Deployments commonly use rsync, so it counts only if it sends a whole tree or a file of this script.
            is_bulk = any(normalize(path) in ("", "*", "~", "/") or self._content(Word(path)) for path in sources)
            if is_outbound and sources and is_copy and (program != "rsync" or is_bulk):
                self._report(Risk.EXFILTRATION)
            return
        is_http = program in rules.HTTP_CLIENTS
        if program == "gh":
            is_remote = has_argument(command.arguments, r"api|-R.*|--repo.*|https://\S*")
        else:
            is_client = is_http or program in rules.SOCKET_CLIENTS or "s_client" in command.arguments[:1]
            is_remote = is_client and not self._stays_local(command)
        if not is_remote:
            return
        # An argument that is nothing but local data is the destination, as in `ping $(hostname)`.
        sent = [word for word in command.words if is_http or program == "gh" or word.text != UNKNOWN]
        stdin = command.stdin or Word()
        is_upload = is_http and has_argument(command.arguments, _UPLOAD)
        has_secret = Origin.SECRET_VARIABLE in join([*command.split(_LOGIN_OPTIONS)[1], stdin]).origin
        if is_upload or has_secret or Origin.LOCAL_DATA in join([*sent, stdin]).origin:
            self._report(Risk.EXFILTRATION)

    def _stays_local(self, command: _ExpandedCommand) -> bool:
        """Return whether a network client has only loopback destinations.

        An unknown option could change the destination, so it makes the result False.
        """
        _, others = command.split(rules.REQUEST_OPTIONS.get(command.program, ""), _PLAIN_FLAGS)
        hosts = [word.text for word in others if not _PLAIN_ARGUMENT.fullmatch(word.text)]
        if command.program in ("http", "https", "xh"):  # The operands after the URL are the fields of the request.
            hosts = hosts[:1] + [text for text in hosts if text.startswith("-")]
        return bool(hosts) and all(map(_LOOPBACK.fullmatch, hosts)) and _PROXY_VARIABLES.isdisjoint(self.variables)

    def _update_state(self, command: _ExpandedCommand) -> None:
        """Apply a command's effect on the working directory, variables, aliases and files."""
        operands = command.operands
        match command.program:
            case "cd" | "pushd":
                self._enter(operands[0].text if operands else "~")
            case "read" | "mapfile" | "readarray":
                line = command.stdin or COMPUTED
                for word in operands:
                    self.variables[word.text] = [Word(line.text.strip(), line.origin)]
            case "set" if "--" in command.arguments:
                self.variables["@"] = operands
            case "alias":
                for word in operands:
                    name, _, value = word.text.partition("=")
                    self._aliases[name] = value
            case "tee":
                for word in operands:
                    self._write(word.text, command.stdin or COMPUTED)
            case "cp" | "mv" | "install" | "ln" if len(operands) > 1:
                if content := self._content(operands[-2]):
                    self._write(operands[-1].text, content)
                elif re.match(r"(?:/usr)?/s?bin/", operands[-2].text):  # A program under another name.
                    self._write(operands[-1].text, Word(f'{shlex.quote(operands[-2].text)} "$@"'))
            case program if program in rules.HTTP_CLIENTS:
                for path in _downloaded_files(command):
                    self._write(path, Word(UNKNOWN, Origin.DOWNLOADED))

    def _output(self, command: _ExpandedCommand) -> Word:
        program = command.program
        origin = command.inputs.origin
        if program == "echo":
            line = join([word for word in command.words if not re.fullmatch("-[neE]+", word.text)], " ")
            is_decoded = has_argument(command.arguments[:2], "-n?en?")
            return Word((decode_escapes(line.text) if is_decoded else line.text) + "\n", line.origin)
        if program == "printf" and command.words:
            return self._printf(command)
        if program == "which" and command.operands:
            return command.operands[-1]
        if program == "pwd":
            return Word(".")
        if program == "find" and not has_argument(command.arguments, "-printf|-exec"):
            return join(self._found_files(command), "\n")
        if program in rules.SHELL_INITIALIZERS and not origin and not has_argument(command.arguments, "run|exec"):
            return Word(UNKNOWN)
        if program in ("cat", "tee") and command.stdin is not None and (program == "tee" or not command.operands):
            return command.stdin
        contents = [content for word in command.operands if (content := self._content(word))]
        if program == "cat" and contents and len(contents) == len(command.operands):
            return join(contents)
        origin |= join(contents).origin | Origin.COMPUTED
        if program in rules.DECODERS and (program != "tr" or Origin.FILE_NAMES not in origin):
            origin |= Origin.DECODED
        if program in ("find", "ls", "dirname", "realpath", "readlink"):
            origin |= Origin.FILE_NAMES
        if program in rules.HTTP_CLIENTS or program in ("nc", "ncat", "netcat", "socat", "telnet", "dig"):
            origin = origin & ~Origin.SECRET_VARIABLE | Origin.DOWNLOADED
        elif program in rules.DATA_SOURCES and command.stdin is None:
            origin |= Origin.LOCAL_DATA
        return Word(UNKNOWN, origin)

    def _printf(self, command: _ExpandedCommand) -> Word:
        is_assigned = command.arguments[0] == "-v" and len(command.words) > 2
        template, *values = command.words[2:] if is_assigned else command.words
        remaining = iter(values)
        text = re.sub(r"%[-\d.]{0,8}[a-z]", lambda _: next(remaining, Word()).text, template.text)
        output = Word(decode_escapes(text) + join(remaining, "\n").text, join(command.words).origin)
        if is_assigned:
            self.variables[command.arguments[1]] = [output]
        return output


def _is_hidden(origin: Origin) -> bool:
    """Return whether text with this origin could hide code, because it is decoded or computed.

    Text that is computed from file names is exempt, because ordinary scripts often build commands that way.
    """
    return Origin.DECODED in origin or (Origin.COMPUTED in origin and Origin.FILE_NAMES not in origin)


def _is_interactive(sudo: _ExpandedCommand, words: Sequence[Word]) -> bool:
    """Return whether `sudo` starts a shell whose commands the call does not show."""
    if not words:
        return has_argument(sudo.arguments, "-[a-zA-Z]?[is]|--login|--shell")
    is_shell = program_name(words[0].text) in rules.SHELLS
    return is_shell and sudo.stdin is None and all(word.text.startswith("-") for word in words[1:])


def _paths_in(argument: str) -> list[str]:
    """Return the paths that an argument can name, as in `--file=PATH`, `-fPATH`, `name=@PATH` or `host:PATH`."""
    if REMOTE_URL.match(argument) or argument.startswith(("--exclude", "--ignore", "--env-file")):
        return []
    if re.search(r"\s", argument):
        return [argument] if is_rooted(argument) or re.match(r"[^\s/]*+/", argument) else []
    pieces = [re.sub(r"^-[a-zA-Z]+(?=[/~.])", "", argument), *re.split(r"[=@:,<]", argument)]
    return [piece for piece in dict.fromkeys(pieces) if piece and not piece.startswith("-")]


def _downloaded_files(command: _ExpandedCommand) -> list[str]:
    """Return the names under which an HTTP client may save what it downloads."""
    named = [value.text for option, value in pairwise(command.words) if re.fullmatch("-[a-zA-Z]*[oO]", option.text)]
    named += [word.text for word in command.values(_OUTPUT_OPTIONS)]
    files = [text for text in named if not REMOTE_URL.match(text) and not text.startswith("-")]
    if not files and (command.program == "wget" or has_argument(command.arguments, "-[a-zA-Z]{0,6}O.*|--remote-name")):
        files = [word.text.partition("?")[0].rpartition("/")[2] for word in command.operands]
    return list(dict.fromkeys(filter(None, files)))
