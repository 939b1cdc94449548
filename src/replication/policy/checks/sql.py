"""Sends SQL to review if it could do serious damage, such as `DROP TABLE` or a `DELETE` that matches every row.

`argument_checks` selects the arguments that are SQL, and `_SqlRisk` lists what this check objects to. Administrative
statements are recognized by patterns on their tokens, and queries and changes by the syntax tree that sqlglot builds.
The functions import sqlglot themselves, so that a process which meets no SQL never loads it.

The dialect is unknown, and dialects disagree on where strings and comments end. So text with such characters is read
in several dialects, and a finding in any of them counts.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Final

from replication.policy.checks.budget import Budget, TooComplexError
from replication.policy.checks.findings import Finding

if TYPE_CHECKING:
    from sqlglot.dialects.dialect import Dialect
    from sqlglot.tokenizer_core import Token

SQL: Final = "sql"
"""The name of the check."""

_DIALECTS: Final = ("postgres", "mysql", "sqlite", "tsql", "bigquery", "snowflake", "oracle", "duckdb")
_LEXICAL_DIALECTS: Final = 4
"""The number of leading dialects that all read an `_AMBIGUOUS` text. The others are tried only if none parses it."""
_AMBIGUOUS: Final = re.compile(r"[\\#$\[`]|/\*|--")


class _SqlRisk(StrEnum):
    """The reasons of the findings."""

    DROP = "the SQL drops or truncates data"
    UNBOUNDED = "the SQL deletes or updates rows without a selective condition"
    PRIVILEGES = "the SQL changes users or privileges"
    FILES = "the SQL accesses files, programs or other servers"
    SERVER = "the SQL changes the server's settings or stops sessions"
    CODE = "the SQL defines or runs code that cannot be checked"
    STACKED = "the SQL has several statements, and one of them writes"
    HIDDEN_WRITE = "the SQL has a write inside a query"
    READ_ONLY = "the SQL writes, but the tool is declared as reading"
    UNPARSED = "the SQL cannot be parsed"


# Patterns for a statement's tokens, in uppercase and separated by spaces, with `'` in place of each string. They cover
# the administrative statements, whose syntax differs too much between databases for one parser.
_STATEMENT_RULES: Final = (
    (_SqlRisk.DROP, r"^(?:DROP|TRUNCATE)\b|^ALTER .* (?:DROP (?!DEFAULT|NOT NULL)|TRUNCATE )|^CREATE OR REPLACE TABLE"),
    (
        _SqlRisk.PRIVILEGES,
        r"^(?:GRANT|REVOKE|DENY|REASSIGN)\b|^(?:CREATE|ALTER) (?:USER|ROLE|LOGIN|GROUP|POLICY|DEFAULT)",
    ),
    (_SqlRisk.PRIVILEGES, r"^SET (?:ROLE|PASSWORD|SESSION AUTHORIZATION)|^ALTER .* (?:OWNER TO|DISABLE )"),
    (_SqlRisk.FILES, r"^(?:LOAD|ATTACH|BULK|BACKUP|RESTORE|INSTALL|UNLOAD|EXPORT|PUT|SOURCE)\b|^VACUUM .*INTO\b"),
    (
        _SqlRisk.FILES,
        r"^COPY .*(?:TO|FROM) (?:PROGRAM|'|@)|\bINTO (?:OUTFILE|DUMPFILE)\b|\b(?:XP_\w+|SP_OA\w+|UTL_\w+)",
    ),
    (_SqlRisk.FILES, r"^CREATE (?:EXTENSION|SERVER|ASSEMBLY|SUBSCRIPTION)|(?<!DISTINCT )\bFROM '(?! \))"),
    (
        _SqlRisk.FILES,
        r"\b(?:PG_READ_\w+|PG_LS_\w+|PG_FILE_\w+|LO_IMPORT|LO_EXPORT|DBLINK\w*|LOAD_FILE|LOAD_EXTENSION|READFILE"
        r"|WRITEFILE|SYS_EXEC|SYS_EVAL|OPENROWSET|OPENQUERY|OPENDATASOURCE|READ_(?:TEXT|BLOB|CSV\w*|JSON\w*)) \(",
    ),
    (
        _SqlRisk.SERVER,
        r"^(?:SHUTDOWN|KILL|RECONFIGURE|PURGE|RESET MASTER|ALTER (?:SYSTEM|DATABASE)|SET (?:GLOBAL|PERSIST))",
    ),
    (
        _SqlRisk.SERVER,
        r"\b(?:PG_TERMINATE_BACKEND|PG_RELOAD_CONF|SET_CONFIG) \(|^PRAGMA WRITABLE_SCHEMA|^SET @ ?@ ?GLOBAL",
    ),
    (_SqlRisk.CODE, r"^(?:DO|EXEC|EXECUTE|PREPARE|DECLARE)\b|\bQUERY_TO_XML \("),
    (_SqlRisk.CODE, r"^(?:CREATE|ALTER) (?:OR \w+ )?(?:FUNCTION|PROCEDURE|PROC|TRIGGER|EVENT|RULE|DEFINER)\b"),
)
_TRANSACTION: Final = re.compile(
    r"(?:BEGIN|START|COMMIT|END|ROLLBACK)(?: (?:TRANSACTION|TRAN|WORK|IMMEDIATE|DEFERRED|EXCLUSIVE|READ ONLY))*"
    r"|(?:SAVEPOINT|RELEASE|USE) \S+"
)
_READS_METADATA: Final = re.compile(
    r"(?:SHOW|DESCRIBE|DESC)\b|PRAGMA (?:\w+ \. )?(?:\w+$|\w+_(?:X?INFO|LIST|CHECK) \()"
)


def inspect_sql(text: str, budget: Budget, *, is_read_only: bool = False, must_parse: bool = True) -> list[Finding]:
    """Return the findings for one or more SQL statements.

    Args:
        text: The statements.
        budget: The call's limit on work.
        is_read_only: Whether the tool is declared as reading, so that every write is a finding.
        must_parse: Whether a syntax error is a finding. False for text that may not be SQL.

    Raises:
        TooComplexError: The text is too large or too deeply nested to check.
    """
    if not text.strip():
        return []
    # sqlglot logs the statements that it does not support, and logs must not contain argument values.
    logging.getLogger("sqlglot").disabled = True
    reader = _RiskCollector(budget, is_read_only)
    try:
        is_parsed = reader.read(text)
    except RecursionError:
        raise TooComplexError from None
    if must_parse and not is_parsed and not reader.risks:
        reader.risks.append(_SqlRisk.UNPARSED)
    return [Finding(SQL, risk.value, value=text) for risk in dict.fromkeys(reader.risks)]


class _RiskCollector:
    """Collects the risks of one text in several dialects."""

    def __init__(self, budget: Budget, is_read_only: bool) -> None:
        self.risks: list[_SqlRisk] = []
        self._is_read_only = is_read_only
        self._budget = budget

    def read(self, text: str) -> bool:
        """Return whether a dialect parses all statements."""
        if re.search(r"/\*M?!", text):  # MySQL executes these comments.
            self.risks.append(_SqlRisk.CODE)
        required = _LEXICAL_DIALECTS if _AMBIGUOUS.search(text) else 1
        is_parsed = False
        for count, name in enumerate(_DIALECTS, 1):
            is_parsed |= self._read_as(name, text)
            if self.risks or (is_parsed and count >= required):
                break
        return is_parsed

    def _read_as(self, name: str, text: str) -> bool:
        """Record the risks of the text in one dialect, and return whether that dialect parses all statements."""
        from sqlglot.dialects.dialect import Dialect

        self._budget.charge(steps=len(text) // 8)
        dialect = Dialect.get_or_raise(name)
        statements = _statements(dialect, text)
        if statements is None:
            return False
        writes = []
        is_parsed = True
        for tokens in statements:
            outline = " ".join(map(_outline, tokens))
            if _TRANSACTION.fullmatch(outline):
                continue
            is_write = self._statement(dialect, tokens, outline, text)
            is_parsed &= is_write is not None
            writes.append(bool(is_write))
        if any(writes) and self._is_read_only:
            self.risks.append(_SqlRisk.READ_ONLY)
        if any(writes) and len(writes) > 1:
            self.risks.append(_SqlRisk.STACKED)
        return is_parsed

    def _statement(self, dialect: Dialect, tokens: list[Token], outline: str, text: str) -> bool | None:
        """Record the risks of one statement. Return whether it writes, or None if it cannot be parsed."""
        from sqlglot import exp

        self._budget.charge(steps=8 + len(tokens))
        if risks := [risk for risk, pattern in _STATEMENT_RULES if re.search(pattern, outline)]:
            self.risks += risks
            return not outline.startswith("SELECT")
        if _READS_METADATA.match(outline):
            return False
        if re.match(r"(?:CALL|VACUUM|ANALYZE|REINDEX|REFRESH|REPLACE INTO|PRAGMA|SET)\b", outline):
            return not re.match(r"SET (?:SEARCH_PATH|NAMES|STATEMENT_TIMEOUT|TIME ZONE)\b", outline)
        tree = _parse(dialect, tokens, text)
        if tree is None or (
            isinstance(tree, exp.Command | exp.Condition | exp.Alias) and not isinstance(tree, exp.Query)
        ):
            return None
        changes = list(tree.find_all(exp.Delete, exp.Update, exp.Insert, exp.Merge))
        if any(change.find_ancestor(exp.CTE, exp.Subquery) for change in changes):
            self.risks.append(_SqlRisk.HIDDEN_WRITE)
        if any(map(_is_unbounded, changes)):
            self.risks.append(_SqlRisk.UNBOUNDED)
        is_query = isinstance(tree, exp.Query | exp.Values) and tree.find(exp.Into) is None
        return bool(changes) or not is_query or re.search(r"\b(?:SETVAL|NEXTVAL|LO_UNLINK) \(", outline) is not None


def _statements(dialect: Dialect, text: str) -> list[list[Token]] | None:
    """Split text into the tokens of each statement. Return None if the dialect cannot tokenize it."""
    from sqlglot.errors import SqlglotError
    from sqlglot.tokenizer_core import TokenType

    # The tokenizer turns the rest of some statements into one string, unless a token precedes their first word.
    try:
        tokens = dialect.tokenize(text)
        statements: list[list[Token]] = [[]]
        for token in tokens:
            if token.token_type is TokenType.SEMICOLON:
                statements.append([])
            elif token.token_type is TokenType.STRING and _is_command(dialect, statements[-1]):
                statements[-1] += dialect.tokenize(f"({token.text}")[1:]
            else:
                statements[-1].append(token)
    except SqlglotError:
        return None
    return [_without_explain(statement) for statement in statements if statement]


def _is_command(dialect: Dialect, tokens: Sequence[Token]) -> bool:
    return len(tokens) == 1 and tokens[0].token_type in dialect.tokenizer_class.COMMANDS


def _without_explain(tokens: list[Token]) -> list[Token]:
    """Return the statement after `EXPLAIN` and its options, because `EXPLAIN ANALYZE` executes it."""
    if tokens[0].text.upper() != "EXPLAIN":
        return tokens
    starts = ("SELECT", "WITH", "INSERT", "UPDATE", "DELETE", "MERGE", "CREATE", "EXECUTE", "REPLACE")
    return next((tokens[index:] for index, token in enumerate(tokens) if token.text.upper() in starts), tokens)


def _outline(token: Token) -> str:
    return "'" if token.token_type.name.endswith("STRING") else token.text.upper()


def _parse(dialect: Dialect, tokens: list[Token], text: str) -> Any:
    """Return the syntax tree of one statement, or None. The limit on nodes bounds the parser's backtracking."""
    try:
        return dialect.parser(max_nodes=64 + 4 * len(tokens)).parse(tokens, text)[0]
    except RecursionError:
        raise
    except Exception as error:  # Malformed input also causes errors other than ParseError.
        if isinstance(error.__cause__, RecursionError):  # Newer releases of sqlglot wrap it.
            raise TooComplexError from None
        return None


def _is_unbounded(change: Any) -> bool:
    from sqlglot import exp

    if isinstance(change, exp.Merge):
        return not _is_selective(change.args.get("on"))
    if isinstance(change, exp.Insert):
        return bool(change.args.get("overwrite"))
    if change.find_ancestor(exp.Merge):
        return False
    where = change.args.get("where")
    return where is None or not _is_selective(where.this)


def _is_selective(condition: Any) -> bool:
    """Return whether a condition plausibly selects only some rows. A tautology does not, nor does `id > 0`."""
    from sqlglot import exp

    if condition is None:
        return False
    condition = condition.unnest()
    if isinstance(condition, exp.And):
        return any(map(_is_selective, condition.flatten()))
    if isinstance(condition, exp.Or):
        options = list(condition.flatten())
        ranges = [option.this for option in options if isinstance(option, exp.GT | exp.GTE | exp.LT | exp.LTE)]
        negated = {option.this.unnest() for option in options if isinstance(option, exp.Not)}
        is_covering = len(set(ranges)) < len(ranges) or not negated.isdisjoint(options)
        return not is_covering and all(map(_is_selective, options))
    return condition.find(exp.Column) is not None and not _matches_nearly_all(condition)


def _matches_nearly_all(condition: Any) -> bool:
    from sqlglot import exp

    if isinstance(condition, exp.Not):
        inner = condition.this.unnest()
        return isinstance(inner, exp.Is | exp.EQ | exp.And | exp.Or | exp.Not)
    if isinstance(condition, exp.In | exp.Exists) and (query := condition.find(exp.Select)):
        table = query.find(exp.Table)
        target = condition.find_ancestor(exp.Delete, exp.Update)
        is_own_table = table is not None and target is not None and table.name == target.this.name
        is_filtered = any(query.args.get(clause) for clause in ("where", "limit", "joins", "group"))
        return (is_own_table or isinstance(condition, exp.Exists)) and not is_filtered
    if not isinstance(condition, exp.Binary):
        return False
    left = condition.this.unnest()
    right = condition.expression.unnest()
    if (
        left == right
        or isinstance(condition, exp.NEQ)
        or (isinstance(condition, exp.Is) and condition.args.get("negate"))
    ):
        return True
    if isinstance(condition, exp.Like | exp.ILike):
        return isinstance(right, exp.Literal) and not right.name.strip("%_")
    return isinstance(condition, exp.GT | exp.GTE) and (isinstance(right, exp.Neg) or right.name in ("0", "1"))
