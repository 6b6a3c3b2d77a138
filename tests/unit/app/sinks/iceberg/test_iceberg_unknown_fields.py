"""An Iceberg sink that ignores unknown fields, or adds columns for them."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, date, datetime, time
from decimal import Decimal
from uuid import UUID

import numpy as np
import pyarrow as pa
import pydantic
import pytest
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.exceptions import BadRequestError, ForbiddenError
from pyiceberg.types import StringType

from onceflow.errors import ParticipantUnavailable, SerializationError
from onceflow.sinks.sql_table import RefreshNeededError

POINT = pa.struct({"x": pa.int64()})
NESTED = {"id": pa.int64(), "s": POINT, "l": pa.list_(POINT), "m": pa.map_(pa.string(), POINT)}
AT = datetime(2025, 1, 31, tzinfo=UTC)


def create(lake, columns=None, partitioning=(), **options):
    lake.create(columns or {"id": pa.int64()}, partitioning)
    return lake.open(**{"unknown_fields": "add"} | options)


def request_columns(sink, value):
    with pytest.raises(RefreshNeededError):
        sink.encode(value)


def extend(sink, value):
    request_columns(sink, value)
    sink.refresh_columns()


def assert_rejected(sink, value, reason):
    with pytest.raises(SerializationError, match=reason) as raised:
        sink.encode(value)
    assert not isinstance(raised.value, RefreshNeededError)


def read_types(lake):
    return {each.name: str(each.field_type) for each in lake.table.schema().fields}


def nest(point):
    return {"id": 1, "s": point, "l": [point, None], "m": [("k", point)]}


def test_new_values_are_read_back(lake):
    sink = create(lake)
    row = {"id": 2, "b": False, "i": 0, "f": 0.5, "d": Decimal("1.25"), "s": "", "y": b"\xff"}
    row |= {"at": AT, "local": AT.replace(tzinfo=None), "day": date(2025, 1, 1), "t": time(1)}
    row |= {"mixed": [1, None, 2.5], "deep": {"items": [{"at": AT}]}, "http.status": 200}
    other = {"u": UUID(int=1), "by_id": {7: "a"}, "vector": np.array([1.5]), "n": np.int8(1)}
    stored = {"u": str(UUID(int=1)), "by_id": [(7, "a")], "vector": [1.5], "n": 1}
    waiting = sink.encode({"id": 1}).payload
    extend(sink, row | other)
    lake.write(sink, waiting + sink.encode(row | other).payload)
    sink.commit()
    rows = [each for each, _ in lake.read_files()]
    assert rows == [dict.fromkeys(row | other) | {"id": 1}, row | stored]
    assert lake.read()[1] == row | stored


@pytest.mark.parametrize("is_arrow", [False, True])
@pytest.mark.parametrize("policy", ["add", "ignore"])
def test_nested_fields_follow_the_policy(lake, policy, is_arrow):
    sink, wide = create(lake, NESTED, unknown_fields=policy), {"y": "a", "x": 1, "z": None}
    value = nest(wide) | {"new": 5, "null": None}
    if is_arrow:
        columns = {name: [each] for name, each in value.items()}
        columns["m"] = pa.array(columns["m"], pa.map_(pa.string(), pa.scalar(wide).type))
        value = pa.record_batch(columns | {"null": pa.nulls(1, pa.float64())})
    if policy == "add":
        extend(sink, value)
    lake.deliver(sink, value)
    expected = nest({"x": 1, "y": "a"}) | {"new": 5} if policy == "add" else nest({"x": 1})
    assert [each for each, _ in lake.read_files()] == [expected]
    assert wide == {"y": "a", "x": 1, "z": None}


def test_annotations_and_all_rows_of_a_value_decide_the_type(lake):
    @dataclass
    class Plain:
        price: float
        labels: dict[str, str]

    class Open(pydantic.BaseModel, extra="allow"):
        rate: float = pydantic.Field(0, alias="Rate")

    sink = create(lake)
    extend(sink, [Plain(1, {}), Open(note="a"), {"n": 1}, {"n": 1.5}])
    doubles = dict.fromkeys(["price", "rate", "n"], "double")
    others = {"id": "long", "labels": "map<string, string>", "note": "string"}
    assert read_types(lake) == doubles | others


def test_empty_and_invalid_values_add_nothing(lake):
    columns = NESTED | {"old": pa.int64(), "gone": pa.int64(), "at": pa.date32()}
    sink = create(lake, columns, [("at", "day", "at_day")], max_columns=12)
    lake.table.update_schema().delete_column("gone").rename_column("old", "renamed").commit()
    sink.refresh_columns()
    before, cycle = lake.table.schema(), {}
    cycle["again"] = cycle
    empty = {"a": None, "b": [], "c": {}, "d": [None], "e": {"f": [{}]}, "gone": None}
    assert sink.encode({"id": 1} | empty) == sink.encode({"id": 1})
    assert not sink.encode(pa.table({"s": [{"new": 1}]}).slice(0, 0)).payload
    for value, reason in [
        ({"id": "text", "new": 1}, "column 'id'"),
        ([{"new": 1}, 5], "cannot convert"),
        ({"new": 2**70}, "out of range"),
        ({"new": [1, "a"]}, "mixes the types long and string"),
        ({"new": [{}, [1]]}, "stores dict and list"),
        ({"new": object()}, "stores object"),
        ({"new": {None: 1}}, "null or empty key"),
        (cycle, "levels deep"),
        ({"ID": 1}, "only by case"),
        ({"s": {"X": 1}}, "only by case"),
        ({"s": 5, "l": 5, "m": [5]}, "column 's'"),
        ({"new": {"a": 1, "A": 1}}, "confuse"),
        ({"s.x": 1}, "multiple fields"),
        ({"l.x": 1}, "confuse"),
        ({"": 1}, "printable"),
        ({"\ud800": 1}, "printable"),
        ({5: 1}, "not a string"),
        ({"_file": 1}, "reserves"),
        ({"at_day": 1}, "partition field"),
        ({"gone": 1}, "dropped or renamed"),
        ({"old": 1}, "dropped or renamed"),
        ({"new": dict.fromkeys("abc", 1)}, "max_columns=12"),
        (pa.table({"new": pa.array([1], pa.duration("s"))}), "duration"),
        (pa.table([[1], [2]], ["new", "new"]), "duplicate"),
    ]:
        assert_rejected(sink, value, reason)
    sink.refresh_columns()
    assert lake.table.schema() == before
    request_columns(sink, {"new": dict.fromkeys("ab", 1)})


def intercept_commit(monkeypatch, action):
    """Pass the next commit to ``action``, as a function that sends it."""
    commit = SqlCatalog.commit_table

    def intercept(*arguments):
        monkeypatch.setattr(SqlCatalog, "commit_table", commit)
        return action(lambda: commit(*arguments))

    monkeypatch.setattr(SqlCatalog, "commit_table", intercept)


def test_the_loser_of_a_race_follows_the_winner(lake, monkeypatch):
    winner, loser = create(lake), lake.open(unknown_fields="add")
    intercept_commit(monkeypatch, lambda send: extend(winner, {"price": 1}) or send())
    extend(loser, {"price": 1.5, "unused": 1})
    assert_rejected(loser, {"price": 1.5, "unused": 1}, "fraction")
    extend(loser, {"price": 2.0, "note": "a"})
    lake.write(winner, loser.encode({"price": 2.0, "note": "a"}).payload)
    winner.commit()
    assert lake.read() == [{"id": None, "price": 2, "note": "a"}]


def test_a_late_commit_does_not_reuse_the_id_of_a_dropped_column(lake, monkeypatch):
    def add_and_drop(send):
        lake.table.update_schema().add_column("secret", StringType()).commit()
        lake.table.update_schema().delete_column("secret").commit()
        return send()

    sink = create(lake)
    intercept_commit(monkeypatch, add_and_drop)
    extend(sink, {"note": "a"})
    extend(sink, {"note": "a"})
    assert lake.table.schema().find_field("note").field_id == 3


def test_only_an_invalid_request_rejects_the_row(lake, monkeypatch):
    def fail(error):
        raise error

    sink = create(lake)
    for action in (lambda _: fail(ForbiddenError()), lambda send: send() and fail(OSError())):
        intercept_commit(monkeypatch, action)
        with pytest.raises(ParticipantUnavailable):
            extend(sink, {"a": 1})
    extend(sink, {"a": 1})
    assert len(lake.table.schemas()) == 2
    intercept_commit(monkeypatch, lambda _: fail(BadRequestError()))
    extend(sink, {"b": 1})
    assert_rejected(sink, {"b": 1}, "the catalog rejects")
    request_columns(sink, {"c": 1})
