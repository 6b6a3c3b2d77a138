"""What PostgreSQL and MariaDB export is imported as the rows that their clients return."""

from __future__ import annotations

import random
import re
import subprocess
from datetime import date, datetime
from decimal import Decimal
from typing import NamedTuple

import psycopg
import pytest

from harness.programs.prerequisites import require_program
from harness.state.file_import import import_entries
from onceflow.errors import ConfigError

TEXTS = [None, "", '"VIP"', '"Hi" you', "CORP\\ann", "a\r\nb\tc\r", "\\N", "NULL", "{é}", "\\."]
_draw = random.Random(3)
TEXTS += ["".join(_draw.choices('an,;"\\\n\r\t{} N', k=_draw.randrange(1, 6))) for _ in range(150)]


class Account(NamedTuple):
    note: str | None
    token: bytes | None
    tags: list[str | None]
    tokens: list[bytes]
    sums: list[list[Decimal]]
    profile: dict[str, str | None]
    seen: datetime
    days: list[date]
    is_open: bool


def check_each_row_alone(export, expected, kind, dialect, **options):
    """Without --dialect, a row is right or refused, unless it is also an ordinary CSV file."""
    has_tabs = "\t" in export("").read_text()[:4]
    for key, note in [*expected.items()][:40]:
        if note and dialect != "csv" and (note.endswith("\r") or re.fullmatch('".*"', note)):
            continue  # Such a row alone is an ordinary CSV file, with CR LF or with quotes.
        if note and dialect != "csv" and not has_tabs and re.search(r"[\\\n\r\t\0]", note):
            continue  # Without tabs, its escapes are text in CSV, as in a Windows path.
        if note and "file" in options and re.search("[,;\t]", note):
            continue  # Without a header, a single row does not show its delimiter.
        try:
            found = import_entries(export(f"WHERE id = '{key}'"), kind, **options)
        except (ConfigError, ValueError) as error:
            found = str(error)
        if isinstance(found, str):
            assert "--" in found
        else:
            assert found == {key: expected[key]}
    options["file"] = {**options.get("file", {}), "dialect": dialect}
    assert import_entries(export(""), kind, **options) == expected


@pytest.mark.parametrize(
    "form",
    ["csv", "csv, NULL 'NULL'", "csv, FORCE_QUOTE *", "text", "text, DELIMITER ','"],
)
def test_postgresql_copy(postgres_place, tmp_path, form):
    with psycopg.connect(postgres_place.dsn()) as connection:
        connection.execute(
            """CREATE TABLE t AS SELECT 'k' || n AS id, note, convert_to(note, 'UTF8') AS token,
            ARRAY[note, 'a b'] AS tags, ARRAY['\\x00ff'::bytea] AS tokens,
            '{{1.50},{1.234}}'::numeric[] AS sums, jsonb_build_object('a', note) AS profile,
            now() AS seen, ARRAY[current_date] AS days, true AS is_open
            FROM unnest(%s::text[]) WITH ORDINALITY AS each(note, n)""",
            [TEXTS],
        )
        expected = {key: Account(*rest) for key, *rest in connection.execute("TABLE t")}

        def export(where, columns="*"):
            query = f"COPY (SELECT {columns} FROM t {where}) TO STDOUT (HEADER, FORMAT {form})"
            with connection.cursor().copy(query) as copy:
                (tmp_path / "export").write_bytes(b"".join(copy))
            return tmp_path / "export"

        options = {"spaces": "keep", "null": "NULL" if "NULL" in form else ""}
        dialect = form.partition(",")[0]
        assert import_entries(export(""), Account, file={"dialect": dialect}, **options) == expected
        notes = {key: each.note for key, each in expected.items() if each.note != ""}
        check_each_row_alone(
            lambda where: export(where or "WHERE note IS DISTINCT FROM ''", "id, note"),
            notes,
            str | None,
            dialect,
            **options,
        )


@pytest.mark.parametrize(
    ("form", "dialect"),
    [
        ("", "text"),
        ("FIELDS TERMINATED BY ','", "text"),
        ("FIELDS TERMINATED BY ',' ENCLOSED BY '\"'", "mysql-csv"),
        (
            "FIELDS TERMINATED BY ';' OPTIONALLY ENCLOSED BY '\"' LINES TERMINATED BY '\r\n'",
            "mysql-csv",
        ),
        ("LINES TERMINATED BY '\r\n'", "text"),
        (None, "text"),
    ],
)
def test_mariadb_outfile_and_batch(mariadb_place, form, dialect):
    server = mariadb_place.server
    texts = [each for each in [*TEXTS, "a\0b"] if form is not None or each != "NULL"]
    expected = {f"k{number}": each for number, each in enumerate(texts)}
    with mariadb_place.connect(mariadb_place.database) as connection, connection.cursor() as cursor:
        cursor.execute("CREATE TABLE t (id TEXT, note TEXT) CHARSET utf8mb4")
        cursor.executemany("INSERT INTO t VALUES (%s, %s)", [*expected.items()])
        path = server.process.folder / "export"

        def export(where):
            path.unlink(missing_ok=True)
            if form is not None:
                cursor.execute(f"SELECT * FROM t {where} INTO OUTFILE '{path}' {form}")
                return path
            command = [require_program("mariadb"), "--no-defaults", "--batch", "--user=root"]
            command += ["--host=127.0.0.1", f"--port={server.port}", mariadb_place.database]
            command += ["--default-character-set=utf8mb4", f"--execute=SELECT * FROM t {where}"]
            path.write_bytes(subprocess.check_output(command))
            return path

        options = {"null": "NULL"} if form is None else {"file": {"columns": ["id", "note"]}}
        if form is not None:
            file = {"columns": ["id", "note"], "dialect": dialect}
            assert import_entries(export(""), str | None, spaces="keep", file=file) == expected
        # Without \N or an escape, a file does not show that its empty cells are text.
        expected["k1"] = "x"
        cursor.execute("UPDATE t SET note = 'x' WHERE id = 'k1'")
        check_each_row_alone(export, expected, str | None, dialect, spaces="keep", **options)
