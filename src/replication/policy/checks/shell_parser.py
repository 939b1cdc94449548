"""Parses a Bash script, and works out the commands that it can run. Nothing is executed.

The walker visits every branch and every function. It resolves quoting, variables, substitutions and redirections as
far as the text determines them, and tracks where the remaining text comes from.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Flag, auto
from functools import cache
from typing import TYPE_CHECKING, Final

from replication.policy.checks.budget import Budget, TooComplexError
from replication.policy.checks.paths import UNKNOWN, expand_braces

if TYPE_CHECKING:
    from tree_sitter import Language, Node

MAX_DEPTH: Final = 64
"""The deepest nesting of syntax, wrappers and scripts that is analyzed."""

_CHUNK_BYTES: Final = 256
_PLACEHOLDER: Final = b"\x7f"
"""Replaces each byte that is not ASCII. Like such a byte, it can be part of a word but not of a variable's name."""
_TO_ASCII: Final = bytes(range(128)) + _PLACEHOLDER * 128
_SECRET_NAME: Final = re.compile(r"token(?![si])|secret|passw|credential|(?:api|access|private)_?key", re.IGNORECASE)
_FIELD_BREAK: Final = "\0"
_ESCAPE: Final = re.compile(r"\\(x[0-9a-fA-F]{1,2}|u[0-9a-fA-F]{1,4}|U000[0-9a-fA-F]{5}|0?[0-7]{1,3}|.)", re.DOTALL)
_WINDOWS_PATH: Final = re.compile(r"(?:[A-Za-z]:|%\w+%)\\")
_EXPANSION: Final = re.compile(r"\$\{?(\w+|[@*])(?:\[([@*]|\d{1,4})\])?(?:\}|(:?[-=?])(.*)\})?", re.DOTALL)
_BEFORE_COMMENT: Final = re.compile(rb"(?:\A|(?<!\\)[ \t\n;&|(]|[ \t]\\\n)\Z")
_SUBSTITUTIONS: Final = frozenset({"command_substitution", "process_substitution"})
_EXPANSIONS: Final = frozenset({"simple_expansion", "expansion"})
_REDIRECTS: Final = frozenset({"file_redirect", "heredoc_redirect", "herestring_redirect"})

# The grammar differs from Bash in the following cases. The first two tables rewrite a script to an equivalent one.
_MISREAD: Final = (
    (rb"(?<![\\$])\$(?=\s|\\[^\n]|\Z)", rb"\\$"),  # A `$` that expands nothing swallows the next word.
    (rb"(?<!\\)\n(?=\\)", b"\n "),  # A line that starts with a backslash is joined to the one before.
    (rb"(?<!\\)\\\Z", rb"\\\\"),  # A final backslash is literal.
)
_REJECTED: Final = (
    (rb'(?<![\\$])\$(?=[.,/|:)]|"[\s`)])', rb"\\$"),
    (rb"(?<=[\d ])<>", b">>"),
    # After the start of a here-document, neither a redirection followed by a pipe nor a `;` is accepted.
    (rb"""(?<!<)(<<-? ?['"]?\w++['"]?)((?: \d?>>?&? ?[\w./-]++){1,4})""", rb"\2 \1"),
    (rb"""(?<!<)(<<-? ?['"]?\w++['"]?) ?;(?= *+\w)""", rb"\1 &&"),
)
_UNSUPPORTED: Final = re.compile(r"[\0\v\f]|\r(?!\n)|\$\\\n")


class Origin(Flag):
    """Where text that is not in the script comes from."""

    NONE = 0
    COMPUTED = auto()
    DOWNLOADED = auto()
    LOCAL_DATA = auto()
    FILE_NAMES = auto()
    DECODED = auto()
    SECRET_VARIABLE = auto()


@dataclass(frozen=True, slots=True)
class Word:
    """An argument, or the content of a stream. `text` has `UNKNOWN` for each part that the script does not fix."""

    text: str = ""
    origin: Origin = Origin.NONE


COMPUTED: Final = Word(UNKNOWN, Origin.COMPUTED)


@dataclass(slots=True)
class Redirections:
    """The standard input of a command, and the files that its redirections open."""

    stdin: Word | None = None
    reads: list[Word] = field(default_factory=list)
    writes: list[Word] = field(default_factory=list)
    extra_arguments: list[Word] = field(default_factory=list)


def join(words: Iterable[Word], separator: str = "") -> Word:
    """Concatenate words, and combine their origins."""
    texts = []
    origin = Origin.NONE
    for word in words:
        texts.append(word.text)
        if word.origin is not Origin.NONE:
            origin |= word.origin
    return Word(separator.join(texts), origin)


def decode_escapes(text: str) -> str:
    """Decode backslash escapes as `printf` and `$'...'` do."""

    def decode(match: re.Match[str]) -> str:
        code = match[1]
        if code[0] in "01234567":
            return chr(int(code, 8))
        return chr(int(code[1:], 16)) if len(code) > 1 else {"n": "\n", "t": "\t", "r": "\r"}.get(code, code)

    return _ESCAPE.sub(decode, text).replace("\0", "\n")


@cache
def _language() -> Language:
    import tree_sitter_bash
    from tree_sitter import Language

    return Language(tree_sitter_bash.language())


def _rewrite(source: bytes, replacements: Sequence[tuple[bytes, bytes]]) -> bytes:
    for pattern, replacement in replacements:
        source = re.sub(pattern, replacement, source)
    return source


def _parse(source: bytes) -> Node:
    """Parse with a linear limit on the work, because the parser's error recovery takes quadratic time.

    The parser receives only ASCII, because the grammar's scanner crashes on some other characters. The offsets of the
    nodes are valid in `source`.
    """
    from tree_sitter import Parser

    source = source.translate(_TO_ASCII)
    reads_left = 256 + 8 * len(source) // _CHUNK_BYTES
    rounds_left = 64 + len(source) // 32

    def read(offset: int, _: object) -> bytes:
        nonlocal reads_left
        reads_left -= 1
        return source[offset : offset + _CHUNK_BYTES] if reads_left > 0 else b""

    def must_stop(*_: object) -> bool:
        nonlocal rounds_left
        rounds_left -= 1
        return rounds_left < 0

    try:
        tree = Parser(_language()).parse(read, progress_callback=must_stop)
    except ValueError as error:
        raise TooComplexError from error
    if reads_left <= 0:
        raise TooComplexError
    return tree.root_node


class ScriptWalker:
    """Visits the commands of a script. A subclass decides what each command means.

    Attributes:
        budget: The call's limit on work.
        variables: The values of each variable. Only an array and `@` have several.
        files: The content of each file that the script has written, and of each process substitution.
        has_syntax_error: Whether a part of a script could not be parsed.
    """

    def __init__(self, budget: Budget) -> None:
        self.budget = budget
        self.variables: dict[str, Sequence[Word]] = {
            "HOME": [Word("~")],
            "IFS": [Word(" ")],
            "SHELL": [Word("/bin/sh")],
            "0": [Word("/bin/sh")],
            "PWD": [Word(".")],
            "HISTFILE": [Word("~/.bash_history")],
        }
        self.files: dict[str, Word] = {}
        self.has_syntax_error = False
        self._source = b""
        self._functions: dict[str, tuple[bytes, Node]] = {}
        self._active_functions: set[str] = set()
        self._depth = 0

    def on_command(self, words: Sequence[Word], stdin: Word | None) -> Word:
        """Handle a command, and return its output."""
        raise NotImplementedError

    def on_redirections(self, streams: Redirections, run: Callable[[Word | None], Word]) -> Word:
        """Handle the files that a statement opens, call `run` with its input, and return the remaining output."""
        raise NotImplementedError

    def on_assignment(self, name: str, value: Word) -> None:
        """Handle the assignment of a variable."""
        raise NotImplementedError

    def on_fork_bomb(self) -> None:
        """Handle a function that starts itself in a new process."""
        raise NotImplementedError

    def walk(self, script: str, stdin: Word | None = None) -> Word:
        """Visit a script, and return its output.

        Raises:
            TooComplexError: The limit on depth or work is exceeded.
        """
        self.budget.charge(script, steps=8)
        source = _rewrite(script.encode(errors="replace"), _MISREAD) + b"\n"
        root = _parse(source)
        if root.has_error and (repaired := _rewrite(source, _REJECTED)) != source:
            self._visit_in(source, root, stdin)
            source = repaired
            root = _parse(source)
        self.has_syntax_error |= root.has_error or _UNSUPPORTED.search(script) is not None
        return self._visit_in(source, root, stdin)

    @contextmanager
    def nested(self) -> Iterator[None]:
        """Count one level against the limit on depth."""
        self.budget.charge()
        self._depth += 1
        if self._depth > MAX_DEPTH:
            raise TooComplexError
        yield
        self._depth -= 1

    @contextmanager
    def arguments(self, words: Sequence[Word]) -> Iterator[None]:
        """Set the positional parameters for a function or a script."""
        outer = self.variables.get("@")
        self.variables["@"] = words
        yield
        del self.variables["@"]
        if outer is not None:
            self.variables["@"] = outer

    # ------------------------------------------------------------------------------------------------------ statements

    def _visit_in(self, source: bytes, node: Node, stdin: Word | None) -> Word:
        outer = self._source
        self._source = source
        output = self._visit(node, stdin)
        self._source = outer
        return output

    def _visit(self, node: Node, stdin: Word | None) -> Word:
        with self.nested():
            match node.type:
                case "command" | "redirected_statement":
                    return self._redirected(node, stdin)
                case "pipeline":
                    return self._pipeline(node.named_children, stdin)
                case "variable_assignment":
                    self._assign(node)
                case "for_statement":
                    return self._loop(node, stdin)
                case "function_definition":
                    self._define(node)
                case "unset_command":
                    self.on_command([Word("unset"), *self._words(node.named_children)], None)
                case "comment":
                    self._comment(node)
                case _:
                    return self._visit_children(node, stdin)
            return Word()

    def _comment(self, node: Node) -> None:
        """Check a comment as code, and record a syntax error, if the shell would read its `#` as part of a word.

        An example is a `#` after an escaped space.
        """
        before = self._source[max(0, node.start_byte - 3) : node.start_byte]
        if not _BEFORE_COMMENT.search(before):
            self.has_syntax_error = True
            self.walk(self._text(node).replace("#", "x"))

    def _visit_children(self, node: Node, stdin: Word | None) -> Word:
        children = node.named_children
        if node.type in ("word", "regex", "extglob_pattern", "string_content"):
            self._visit_overlooked(self._text(node))
        later: list[Node] = []
        while children and children[0].type == "list":  # `a && b && c` nests to the left.
            later += reversed(children[1:])
            children = children[0].named_children
        return join([self._visit(child, stdin) for child in (*children, *reversed(later))])

    def _pipeline(self, stages: Sequence[Node], stdin: Word | None) -> Word:
        for stage in stages:
            output = self._visit(stage, stdin)
            stdin = stdin if stage.type == "comment" else output
        return stdin or Word()

    def _redirected(self, node: Node, stdin: Word | None) -> Word:
        """Visit a statement with its redirections, and the statements that follow a here-document's start."""
        body = node if node.type == "command" else node.child_by_field_name("body")
        redirects = [child for child in node.named_children if child.type in _REDIRECTS]
        # The grammar attaches a redirection to a whole list or pipeline, but it belongs to the last command.
        while body is not None and body.type in ("list", "pipeline"):
            *earlier, last = body.named_children
            if body.type == "pipeline":
                stdin = self._pipeline(earlier, stdin)
            else:
                join([self._visit(statement, stdin) for statement in earlier])
            body = last
        if body is not None and body is not node and body.type == "command":
            redirects += [child for child in body.named_children if child.type in _REDIRECTS]
        streams = Redirections(stdin)
        following = [statement for redirect in redirects for statement in self._redirect(redirect, streams)]

        def run(stream: Word | None) -> Word:
            if body is None:
                return stream or Word()
            if body.type == "command":
                return self._command(body, streams.extra_arguments, stream)
            return self._visit(body, stream)

        output = self.on_redirections(streams, run)
        for statement in following:
            output = self._visit(statement, output if statement.type == "pipeline" else None)
        return output

    def _redirect(self, node: Node, streams: Redirections) -> list[Node]:
        """Add one redirection to `streams`, and return the statements that the grammar nests in it."""
        operands = [child for child in node.named_children if child.type not in ("file_descriptor", "ERROR")]
        if node.type == "heredoc_redirect":
            return self._here_document(node, streams)
        if node.type == "herestring_redirect":
            streams.stdin = join(self._words(operands), " ")
            return []
        operator = "".join(child.type for child in node.children if not child.is_named)
        words = self._words(operands)
        streams.extra_arguments += words[1:]  # The grammar takes the words after the file for more files.
        if words and not (operator.endswith("&") and words[0].text.isdigit()):
            (streams.writes if ">" in operator else streams.reads).append(words[0])
        return []

    def _here_document(self, node: Node, streams: Redirections) -> list[Node]:
        following = []
        is_quoted = False
        arguments = node.children_by_field_name("argument")
        streams.extra_arguments += self._words(arguments)
        for child in node.named_children:
            if child.type == "heredoc_end":  # If the end marker is missing, this node contains a part of the body.
                self._visit_overlooked(self._text(child))
            elif child.type == "heredoc_start":
                # The parser cannot tell two end markers apart that differ only in replaced bytes.
                self.has_syntax_error |= _PLACEHOLDER in self._text(child).encode().translate(_TO_ASCII)
                is_quoted = any(character in self._text(child) for character in "'\"\\")
            elif child.type == "heredoc_body":
                streams.stdin = Word(self._text(child)) if is_quoted else self._expand_here_document(child)
            elif child.type in _REDIRECTS:
                following += self._redirect(child, streams)
            elif not (arguments and child.end_byte <= arguments[-1].end_byte):
                following.append(child)
        return following

    def _expand_here_document(self, node: Node) -> Word:
        for script in re.sub(r"\\.", "", self._text(node), flags=re.DOTALL).split("`")[1::2]:
            self.walk(script)
        return self._interpolate(node, node.start_byte, node.end_byte)

    def _visit_overlooked(self, text: str) -> None:
        """Visit substitutions in what the grammar takes for plain text, such as backquotes in a here-document."""
        if "`" not in text and "$(" not in text:
            return
        text = re.sub(r"\\.", "", text, flags=re.DOTALL)
        simple = re.findall(r"\$\(([^()]*+)\)", text)
        self.has_syntax_error |= text.count("`") % 2 == 1 or text.count("$(") - text.count("$((") > len(simple)
        with self.nested():
            for script in (*text.split("`")[1::2], *simple):
                self.walk(script)

    def _command(self, node: Node, extra_arguments: Sequence[Word], stdin: Word | None) -> Word:
        children = [child for child in node.named_children if child.type not in _REDIRECTS]
        words = self._words([child for child in children if child.type != "variable_assignment"])
        words += extra_arguments
        for child in children:
            if child.type == "variable_assignment":
                self._assign(child)
        if not words:
            return Word()
        program = node.child_by_field_name("name")
        parts = [] if program is None else [part.type for word in program.children for part in word.children]
        if "command_substitution" in parts and len(set(parts) - {'"'}) > 1 and "/" not in words[0].text:
            # A substitution's output is only an estimate, so a name that is partly made of it is not certain.
            words[0] = join([words[0], COMPUTED])
        if len(words) > 1 and not words[0].text.strip(UNKNOWN):  # As in `$SUDO reboot`.
            self.on_command(words[1:], stdin)
        name = words[0].text
        if name in self._active_functions:
            is_forked = node.next_sibling is not None and node.next_sibling.type in ("|", "&")
            if is_forked:
                self.on_fork_bomb()
        elif name in self._functions:
            # The definition may be in a branch that does not run, so the program of that name is checked as well.
            return join([self._call(name, words[1:], stdin), self.on_command(words, stdin)])
        return self.on_command(words, stdin)

    def _define(self, node: Node) -> None:
        name = node.child_by_field_name("name")
        body = node.child_by_field_name("body")
        if name is None or body is None:
            return
        self._functions[self._text(name)] = (self._source, body)
        self._call(self._text(name), [Word(UNKNOWN)] * 9, None)
        for redirect in node.children_by_field_name("redirect"):
            streams = Redirections()
            self._redirect(redirect, streams)
            self.on_redirections(streams, lambda _: COMPUTED)

    def _call(self, name: str, words: Sequence[Word], stdin: Word | None) -> Word:
        self._active_functions.add(name)
        with self.arguments(words):
            output = self._visit_in(*self._functions[name], stdin)
        self._active_functions.discard(name)
        return output

    def _loop(self, node: Node, stdin: Word | None) -> Word:
        variable = node.child_by_field_name("variable")
        body = node.child_by_field_name("body")
        if variable is None or body is None:
            return self._visit_children(node, stdin)
        values = self._words(node.children_by_field_name("value")) or self.variables.get("@") or [Word(UNKNOWN)]
        outputs = []
        for value in dict.fromkeys(Word("1") if value.text.isdigit() else value for value in values):
            self.variables[self._text(variable)] = [value]
            outputs.append(self._visit(body, stdin))
        return join(outputs)

    def _assign(self, node: Node) -> None:
        target = node.named_children[0]
        name = self._text(target).partition("[")[0]
        self._visit_children(target, None)
        value = node.child_by_field_name("value")
        previous = self.variables.get(name, ())
        is_appended = any(child.type == "+=" for child in node.children)
        if value is not None and value.type == "array":
            values = [*(previous if is_appended else ()), *self._words(value.named_children)]
        else:
            word = Word() if value is None else self._expand(value, is_quoted=True)
            values = [join([*previous, word]) if is_appended else word]
        self.variables[name] = values
        self.on_assignment(name, join(values, " "))

    # ----------------------------------------------------------------------------------------------------------- words

    def _text(self, node: Node) -> str:
        return self._source[node.start_byte : node.end_byte].decode(errors="replace")

    def _words(self, nodes: Sequence[Node]) -> list[Word]:
        """Expand nodes to the arguments that a program receives."""
        groups: list[list[Word]] = []
        end = None
        for node in nodes:
            if node.type == "comment":
                self._comment(node)
                continue
            # The grammar splits a word at a line continuation and at some escapes, but the shell does not.
            if end is None or self._source[end : node.start_byte].replace(b"\\\n", b""):
                groups.append([])
            groups[-1].append(self._expand(node, is_quoted=False))
            end = node.end_byte
        words = []
        for word in map(join, groups):
            fields = word.text.split(_FIELD_BREAK)
            for text in fields if len(fields) == 1 else filter(None, fields):
                self.budget.charge(text)
                words.append(Word(text, word.origin))
        return words

    def _expand(self, node: Node, *, is_quoted: bool) -> Word:
        """Return the value of a node. `_FIELD_BREAK` separates the arguments that it expands to."""
        kind = node.type
        if kind in ("word", "number", "variable_name"):
            text = self._text(node)
            self._visit_overlooked(text)
            return Word(text if "\\" not in text or _WINDOWS_PATH.match(text) else _unescape(text, "."))
        if kind == "raw_string":
            return Word(self._text(node)[1:-1])
        if kind == "ansi_c_string":
            return Word(decode_escapes(self._text(node)[2:-1]))
        with self.nested():
            if kind == "string":
                return self._interpolate(node, node.start_byte + 1, node.end_byte - 1)
            if kind in ("command_name", "concatenation", "translated_string", "brace_expression"):
                return self._concatenate(node, is_quoted=is_quoted)
            if kind in _EXPANSIONS or kind in _SUBSTITUTIONS:
                word = self._parameter(node) if kind in _EXPANSIONS else self._substitute(node)
                self.budget.charge(word.text)
                return word if is_quoted else Word(re.sub(r"\s+", _FIELD_BREAK, word.text), word.origin)
            self._visit_children(node, None)
            return Word("1" if kind == "arithmetic_expansion" else self._text(node))

    def _concatenate(self, node: Node, *, is_quoted: bool) -> Word:
        children = node.named_children if node.type == "translated_string" else node.children
        children = [part for child in children for part in (child.children if _is_range(child) else [child])]
        word = join([self._expand(child, is_quoted=is_quoted) for child in children])
        if is_quoted or not any(child.type in ("word", "{") and self._text(child) == "{" for child in children):
            return word
        alternatives = expand_braces(word.text)
        if alternatives is None:
            raise TooComplexError
        return Word(_FIELD_BREAK.join(alternatives) + _FIELD_BREAK * (len(alternatives) > 1), word.origin)

    def _interpolate(self, node: Node, start: int, end: int) -> Word:
        """Return the text between two offsets of a double-quoted string or a here-document."""
        parts = []
        for child in node.named_children:
            if child.type not in ("string_content", "heredoc_content"):
                text = self._text(child)
                literal = self._source[start : child.start_byte].decode(errors="replace")
                literal += text[: len(text) - len(text.lstrip())]  # The grammar includes white space in an expansion.
                parts += [self._quoted_text(literal), self._expand(child, is_quoted=True)]
                start = child.end_byte
        return join([*parts, self._quoted_text(self._source[start:end].decode(errors="replace"))])

    def _quoted_text(self, text: str) -> Word:
        self._visit_overlooked(text)
        return Word(_unescape(text, r'[$`"\\\n]'))

    def _substitute(self, node: Node) -> Word:
        text = self._text(node).lstrip()
        if text.startswith("`") and "\\" in text:  # The shell removes one level of escapes, and then parses.
            output = self.walk(_unescape(text[1:-1], r"[$`\\]"))
        elif redirect := node.child_by_field_name("redirect"):  # $(< file)
            streams = Redirections()
            self._redirect(redirect, streams)
            output = self.on_redirections(streams, lambda stream: stream or COMPUTED)
        else:
            output = self._visit_children(node, COMPUTED if text.startswith(">") else None)
        if node.type == "process_substitution":
            name = f"/dev/fd/{10 + len(self.files)}"
            self.files[name] = output
            return Word(name, output.origin)
        return Word(output.text.rstrip("\n"), output.origin)

    def _parameter(self, node: Node) -> Word:
        operands = [
            self._expand(child, is_quoted=True)
            for child in node.named_children
            if child.type not in ("variable_name", "special_variable_name")
        ]
        match = _EXPANSION.fullmatch(self._text(node).strip())
        if match is None:  # An operator, such as ${name:1:2}, which transforms the value.
            names = [self._text(child) for child in node.named_children if child.type == "variable_name"]
            inputs = join([*operands, *(word for name in names for word in self.variables.get(name, ()))])
            self.budget.charge(inputs.text)
            return Word(UNKNOWN, inputs.origin | Origin.COMPUTED)
        name, index, operator, _ = match.groups()
        if name.isdigit() and name != "0":
            index = str(int(name[:4]) - 1)
            name = "@"
        values = self.variables.get("@" if name == "*" else name)
        if values is not None and name not in ("@", "*") and index is None:
            values = values[:1]
        if values is not None and index is not None and index.isdigit():
            values = values[int(index) : int(index) + 1]
        if operator and "?" not in operator and not (values and values[0].text):
            return join(operands)
        if values is None:
            return Word(UNKNOWN, Origin.SECRET_VARIABLE if _SECRET_NAME.search(name) else Origin.NONE)
        return join(values, _FIELD_BREAK)


def _is_range(node: Node) -> bool:
    return node.type == "brace_expression"


def _unescape(text: str, escapable: str) -> str:
    if "\\" not in text:
        return text
    return re.sub(rf"\\({escapable})", lambda match: match[1].strip("\n"), text, flags=re.DOTALL)
