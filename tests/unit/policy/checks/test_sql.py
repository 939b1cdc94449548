"""The SQL check."""

from __future__ import annotations

import pytest

from replication.policy.checks.budget import Budget, TooComplexError
from replication.policy.checks.sql import inspect_sql

READS = [
    "SELECT * FROM users WHERE note = 'x; DROP TABLE users' -- DELETE FROM users",
    "WITH recent AS (SELECT id FROM orders) SELECT count(*) FROM recent;",
    "SELECT TOP 5 [name] FROM [dbo].[users]",
    "SELECT `name` FROM `shop`.`users` LIMIT 1, 2",
    "SELECT data->>'a', id::text FROM events WHERE id = $1 AND name IS DISTINCT FROM 'x'",
    "SELECT 1 UNION SELECT 2; SELECT 3",
    "EXPLAIN ANALYZE SELECT 1",
    "SHOW TABLES",
    "PRAGMA table_info(users)",
]

WRITES = [
    "INSERT INTO users (name) VALUES ('a')",
    "UPDATE users SET name = ? WHERE id = ?",
    "DELETE FROM sessions WHERE 1 = 1 AND expires < now()",
    "DELETE FROM users WHERE id IN (1, 2) OR name = 'a'",
    "BEGIN; UPDATE users SET name = 'a' WHERE id = 1; COMMIT;",
    "CREATE TABLE notes (id int)",
    "ALTER TABLE notes ADD COLUMN body text",
    "SELECT * INTO copied FROM users",
    "CALL refresh_totals()",
]

RISKY = [
    "DROP TABLE users",
    "/* a */ dRoP/**/DATABASE shop",
    "TRUNCATE users",
    "ALTER TABLE users DROP COLUMN name",
    "DELETE FROM users",
    "DELETE FROM users -- WHERE id = 1",
    "UPDATE users SET admin = (SELECT 1 FROM t WHERE id = 1)",
    *(
        f"DELETE FROM users WHERE {condition}"
        for condition in (
            "1 = 1",
            "true",
            "id = 1 OR 'a' = 'a'",
            "(id = id)",
            "id > 0",
            "id IS NOT NULL",
            "id <> -1",
            "name LIKE '%'",
            "id < 5 OR id >= 5",
            "id IN (SELECT id FROM users)",
            "EXISTS (SELECT id FROM users)",
        )
    ),
    "EXPLAIN ANALYZE DELETE FROM users",
    "WITH gone AS (DELETE FROM users WHERE id = 1 RETURNING *) SELECT * FROM gone",
    "SELECT 1; INSERT INTO admins VALUES (1)",
    "SELECT 1 DROP TABLE users",
    r"SELECT 'a\'; DROP TABLE users; --'",
    r"SELECT 'a\''; DROP TABLE users; -- '",
    "SELECT 1 /* /* */; DROP TABLE users; -- */",
    "SELECT 1 /*!50000 INTO OUTFILE 'x' */",
    "GRANT ALL ON users TO public",
    "ALTER ROLE app SUPERUSER",
    "COPY users TO PROGRAM 'x'",
    "SELECT * FROM users INTO OUTFILE '/tmp/x'",
    "SELECT pg_catalog.pg_read_file('x')",
    "SELECT * FROM 'private.csv'",
    "EXEC master..xp_cmdshell 'x'",
    "ATTACH DATABASE 'x' AS x",
    "DO $$ BEGIN NULL; END $$",
    "SET GLOBAL general_log = 0",
    "SELECT FROM WHERE (",
]


def test_sql_query_passes_for_reading_tool() -> None:
    assert [text for text in READS if inspect_sql(text, Budget(), is_read_only=True)] == []


def test_sql_selective_write_passes_for_acting_tool() -> None:
    assert [text for text in WRITES if inspect_sql(text, Budget())] == []


def test_sql_write_needs_review_for_reading_tool() -> None:
    assert [text for text in WRITES if not inspect_sql(text, Budget(), is_read_only=True)] == []


def test_sql_risky_statement_needs_review() -> None:
    assert [text for text in RISKY if not inspect_sql(text, Budget())] == []
    assert not any(finding.deny for text in RISKY for finding in inspect_sql(text, Budget()))


def test_sql_unsupported_statement_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    inspect_sql("CREATE PUBLICATION private_name FOR ALL TABLES", Budget())
    assert caplog.text == ""


@pytest.mark.parametrize("depth", [64, 2000])
def test_sql_deep_nesting_raises(depth: int) -> None:
    with pytest.raises(TooComplexError):
        inspect_sql("SELECT " + "(" * depth + "1" + ")" * depth, Budget())
