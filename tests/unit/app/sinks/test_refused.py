"""Identifying the rows that a database rejects."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from onceflow.sinks import row_conversion
from onceflow.sinks.mysql.row_encoding import StatementColumns
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.row_conversion import bisect_rejected_rows

COUNT = 5_000


def row(number, *columns):
    return EncodedRows(1, 8, [(StatementColumns(columns), number)])


class Table:
    """A table that refuses some rows."""

    def __init__(self, refuses):
        self.refuses = refuses
        self.written = []
        self.parts = 0

    def write(self, part):
        self.parts += 1
        rows = [each for encoded in part for each in encoded.payload]
        if any(self.refuses(shape.columns, number) for shape, number in rows):
            return "refused"
        self.written += [number for _, number in rows]
        return None


@pytest.mark.parametrize(("of_columns", "parts"), [(True, 30), (False, COUNT * 2)])
def test_rows_that_lack_a_column_are_found_together(of_columns, parts):
    rows = [row(n, "id", "word") if n % 2 else row(n, "id") for n in range(COUNT)]
    table = Table(lambda columns, _: "word" in columns)
    found = dict(bisect_rejected_rows(rows, table.write, lambda _: of_columns))
    assert sorted(found) == list(range(1, COUNT, 2))
    assert table.written == list(range(0, COUNT, 2))
    assert table.parts < parts


def test_other_rows_are_found_one_by_one():
    rows = [row(n, "id") for n in range(COUNT)]
    table = Table(lambda _, number: number in {7, 8, 4_000})
    assert [at for at, _ in bisect_rejected_rows(rows, table.write, lambda _: False)] == [
        7,
        8,
        4_000,
    ]
    assert table.parts < 100


def test_the_search_returns_what_it_has_found_at_its_time_limit(monkeypatch):
    rows = [row(n, "id") for n in range(4)]
    table = Table(lambda _, number: number in {0, 3})
    monkeypatch.setattr(row_conversion, "env", SimpleNamespace(monotonic=lambda: table.parts))
    monkeypatch.setattr(row_conversion, "REJECTED_SEARCH_S_MAX", 3)
    assert [at for at, _ in bisect_rejected_rows(rows, table.write, lambda _: False)] == [0]
    assert table.parts == 3
