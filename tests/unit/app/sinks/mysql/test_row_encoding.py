"""Rows of a MySQL sink as literals and statements, and its dsn; without a server."""

from __future__ import annotations

import uuid
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal

import pyarrow as pa
import pytest

from onceflow.errors import ConfigError, SerializationError
from onceflow.limits import MYSQL_DELETIONS_MAX, MYSQL_STATEMENT_BYTES_MAX
from onceflow.sinks import Delete, MySQL
from onceflow.sinks.mysql.row_encoding import (
    MySQLColumn,
    MySQLRowEncoder,
    format_literal,
    get_literal_formatter,
    quote_identifier,
    quote_table_name,
    split_into_statements,
)
from onceflow.sinks.mysql.session import parse_dsn

ID = uuid.UUID(int=7)
AT = datetime(2026, 1, 2, 3, 4, 5, 6, UTC).replace(tzinfo=None)
"""A time without a zone, which is taken as UTC."""


def column(kind: str, decimals: int = 0, name: str = "c") -> MySQLColumn:
    return MySQLColumn(name, kind, get_literal_formatter(kind), decimals, is_required=False)


@pytest.mark.parametrize(
    ("kind", "decimals", "value", "text"),
    [
        ("int", 0, 2**63, "9223372036854775808"),
        ("int", 0, True, "1"),
        ("double", 0, 0.1, "0.1"),
        ("double", 0, 1e300, "1e+300"),
        ("double", 0, 3, "3"),
        ("decimal", 2, Decimal("1.50"), "1.50"),
        ("decimal", 2, Decimal("1E+3"), "1000"),
        ("decimal", 2, 0.25, "0.25"),
        ("decimal", 0, 7, "7"),
        (
            "decimal",
            3,
            Decimal("12345678901234567890123456789.125"),
            "12345678901234567890123456789.125",
        ),
        ("text", 0, "it's \\ \0 \x1a ü\n", "'it\\'s \\\\ \\0 \\Z ü\n'"),
        ("text", 0, ID, f"'{ID}'"),
        ("blob", 0, b"\x00'\xff", "X'0027ff'"),
        ("blob", 0, ID, f"X'{ID.hex}'"),
        ("json", 0, {"a": [1, "'"]}, """'{"a":[1,"\\'"]}'"""),
        ("json", 0, "text", "'text'"),
        ("datetime", 6, AT, "'2026-01-02 03:04:05.000006'"),
        (
            "datetime",
            0,
            datetime(2026, 1, 2, 3, tzinfo=timezone(timedelta(hours=5))),
            "'2026-01-01 22:00:00'",
        ),
        (
            "datetime",
            3,
            datetime(2026, 1, 2, 3, 4, 5, 6000, UTC),
            "'2026-01-02 03:04:05.006000'",
        ),
        ("date", 0, date(2026, 1, 2), "'2026-01-02'"),
        ("time", 0, time(1, 2, 3), "'01:02:03'"),
        ("time", 0, -timedelta(hours=30, seconds=1), "'-30:00:01'"),
        ("time", 6, timedelta(microseconds=5), "'00:00:00.000005'"),
        ("text", 0, None, "NULL"),
    ],
)
def test_a_value_becomes_its_literal(kind, decimals, value, text):
    assert format_literal(column(kind, decimals), value) == text


@pytest.mark.parametrize(
    ("kind", "decimals", "value"),
    [
        ("int", 0, 1.0),
        ("int", 0, "1"),
        ("double", 0, float("nan")),
        ("double", 0, 2**53 + 1),
        ("double", 0, "1"),
        ("decimal", 2, Decimal("0.125")),
        ("decimal", 2, 0.125),
        ("decimal", 2, Decimal("12345678901234567890123456789.125")),
        ("decimal", 2, Decimal("Infinity")),
        ("year", 0, 24),
        ("enum", 0, "2"),
        ("text", 0, 1),
        ("text", 0, b"x"),
        ("blob", 0, "x"),
        ("json", 0, {"a": object()}),
        ("json", 0, 1),
        ("datetime", 0, AT),
        ("datetime", 0, "2026-01-02"),
        ("datetime", 0, date(2026, 1, 2)),
        ("date", 0, AT),
        ("time", 0, timedelta(microseconds=5)),
        ("time", 0, time(1, tzinfo=UTC)),
        ("time", 0, 3),
    ],
)
def test_a_value_that_would_be_changed_is_rejected(kind, decimals, value):
    with pytest.raises(SerializationError, match="does not accept"):
        format_literal(column(kind, decimals), value)


def test_a_float_that_json_lacks_is_rejected():
    with pytest.raises(SerializationError, match=r"column 'c': .*JSON would store as null"):
        format_literal(column("json"), {"a": [1, float("nan")]})
    assert format_literal(column("json"), {"a": None}) == "'{\"a\":null}'"


def test_types_are_known_by_name():
    assert get_literal_formatter("BIGINT") is get_literal_formatter("int") is not None
    assert get_literal_formatter("longtext") is get_literal_formatter("json") is not None
    assert get_literal_formatter("geometry") is None


def writer(*, key=("k",), row_bytes_max=1_000) -> MySQLRowEncoder:
    columns = [
        MySQLColumn("k", "int", get_literal_formatter("int"), 0, is_required=True),
        column("int", name="a"),
        column("text", name="b"),
    ]
    return MySQLRowEncoder("d.t", columns, key, row_bytes_max)


def statements(rows: MySQLRowEncoder, *values) -> list[str]:
    batches = split_into_statements([rows.encode(value) for value in values])
    return [rows.build_statement(batch) for batch in batches]


def test_consecutive_rows_of_the_same_columns_go_into_one_statement_in_order():
    found = statements(
        writer(),
        [{"k": 1, "a": 1}, {"k": 1, "a": 2}],
        {"k": 2, "a": 3},
        Delete(1),
        Delete({"k": 2}),
        {"k": 1},
        pa.table({"k": [4, 5]}),
    )
    upsert = "INSERT INTO `d`.`t` (`k`, `a`) VALUES (1,1),(1,2),(2,3)"
    assert found == [
        f"{upsert} ON DUPLICATE KEY UPDATE `a` = VALUES(`a`)",
        "DELETE FROM `d`.`t` WHERE `k` = 1 OR `k` = 2",
        "INSERT INTO `d`.`t` (`k`) VALUES (1),(4),(5) ON DUPLICATE KEY UPDATE `k` = VALUES(`k`)",
    ]


def test_a_sink_without_a_key_only_inserts():
    assert statements(writer(key=()), {"k": 1, "b": "x"}) == [
        "INSERT INTO `d`.`t` (`k`, `b`) VALUES (1,'x')"
    ]
    with pytest.raises(SerializationError, match="requires a sink with a key"):
        writer(key=()).encode(Delete(1))


def test_deletions_name_each_key_column_and_are_split_into_batches():
    rows = writer(key=("k", "a"))
    assert statements(rows, Delete((1, 2))) == ["DELETE FROM `d`.`t` WHERE `k` = 1 AND `a` = 2"]
    found = statements(rows, [Delete((1, number)) for number in range(MYSQL_DELETIONS_MAX + 1)])
    assert [part.count("`a` = ") for part in found] == [MYSQL_DELETIONS_MAX, 1]


def test_long_statements_are_cut_between_rows():
    rows = writer(row_bytes_max=MYSQL_STATEMENT_BYTES_MAX)
    text = "x" * (MYSQL_STATEMENT_BYTES_MAX // 2)
    found = statements(rows, [{"k": number, "b": text} for number in range(3)])
    assert [part.count("x" * 100) > 0 for part in found] == [True] * 3
    encoded = rows.encode({"k": 1, "b": "é"})
    assert (encoded.rows, encoded.size_bytes) == (1, len("(1,'é')".encode()))


@pytest.mark.parametrize(
    ("value", "says"),
    [
        ({"k": 1, "z": 1}, "has no writable column 'z'"),
        ({}, "without columns"),
        ({"a": 1}, "no value in column 'k'"),
        ({"k": None}, "part of the sink's key"),
        ({"k": 1, "b": "x" * 1_000}, "max_allowed_packet"),
        ({"k": 1, "b": "\ud800"}, "not valid Unicode"),
        (Delete(None), "None is not allowed"),
        (Delete("x"), "does not accept"),
        (object(), "cannot convert .* to a row"),
    ],
)
def test_a_row_that_does_not_fit_the_table_is_rejected(value, says):
    with pytest.raises(SerializationError, match=says):
        writer().encode(value)


def test_names_are_quoted():
    assert quote_identifier("a`b") == "`a``b`"
    assert quote_table_name("d.t.x") == "`d`.`t.x`"


def test_a_dsn_is_percent_decoded():
    assert parse_dsn("mysql://us%40er:p%2Fw@host:1234/data%20base?ssl_ca=ca.pem") == {
        "host": "host",
        "port": 1234,
        "user": "us@er",
        "password": "p/w",
        "database": "data base",
        "ssl_ca": "ca.pem",
    }
    assert parse_dsn("mariadb://host/d")["port"] == 3306


@pytest.mark.parametrize(
    "dsn", ["postgresql://host/d", "mysql://host", "mysql://host:x/d", "mysql://host/d?what=1"]
)
def test_an_invalid_dsn_is_rejected_without_revealing_the_password(dsn):
    with pytest.raises(ConfigError, match="dsn"):
        MySQL(dsn.replace("host", "user:secret@host"), table="t")
    with pytest.raises(ConfigError) as refused:
        MySQL(dsn.replace("host", "user:secret@host"), table="t")
    assert "secret" not in str(refused.value)


def test_arguments_of_a_sink_are_checked():
    dsn = "mysql://host/d"
    with pytest.raises(ConfigError, match="missing from create_table"):
        MySQL(dsn, table="t", key=["k"], create_table={"a": "int"})
    with pytest.raises(ConfigError, match="before it was opened"):
        MySQL(dsn, table="t").encode({"k": 1})
    assert MySQL(dsn, table="t").name == MySQL("mysql://elsewhere/d", table="t").name
    assert MySQL(dsn, table="t").name != MySQL(dsn, table="u").name
