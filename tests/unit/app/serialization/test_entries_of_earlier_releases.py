"""The entries of every release are read whole.

Up to 0.1.3, entries had no state hint. Where later releases ignored a table's value type, they
wrote its entries like those of a table without a type.
"""

import dataclasses
import enum
from collections import deque
from datetime import date, datetime
from decimal import Decimal
from typing import Any, NamedTuple, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import faust
import pydantic
import pytest
from pydantic import BaseModel, Field, SecretStr

import onceflow
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.metadata.stored_facts import StoredFacts
from onceflow.engine.serde.value_codec import ValueCodec
from onceflow.serialization.stored_value import encode_hint, encode_write_time
from onceflow.serialization.tables.type_preserving_json import write_with_type_hint

ID, DAY = str(UUID(int=7)), "2026-01-02"
AUTUMN = datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1)


def codec_of(kind, serializer="json", **facts):
    # Other releases stored any value without its type.
    app = onceflow.App("shop", ignore_diagnostics=["value_type_missing"])
    table = app.Table("table", value_type=kind)
    table.value_serializer = serializer
    codec = ValueCodec(table)
    get_context(app).facts = StoredFacts(**facts)  # As in a worker, after the codec exists.
    return codec


def read_stored(kind, row):
    return codec_of(kind).decode_value(encode_hint("uuid") + row + encode_write_time(5))


def read_back(kind, value):
    return read_stored(kind, codec_of(kind).encode_value(value))


def changed(entry, **fields):
    for name, value in fields.items():
        setattr(entry, name, value)
    return entry


class Status(enum.Enum):
    PAID = "paid"


class Limit(faust.Record):
    cents: int = 0

    def __post_init__(self):
        self.is_exceeded = self.cents > 5


@dataclasses.dataclass
class Sum:
    cents: int = 0
    euros: int = 0

    def __post_init__(self):
        self.euros, self._currency = self.cents // 100, "EUR"


class Point(NamedTuple):
    number: int
    at: Any


class Visit(TypedDict):
    day: date
    total: Sum


class Card(BaseModel):
    rank: int
    pin: SecretStr


class Account(BaseModel, extra="allow"):
    last: list[int] = []
    was_trimmed: bool = Field(default=False, exclude=True)
    cents: int = 0
    renamed: int = Field(0, serialization_alias="otherName")
    hidden: int = Field(0, exclude=True)
    at: datetime = AUTUMN
    cards: list[Card] = []

    @pydantic.model_validator(mode="after")
    def normalize(self):
        self.was_trimmed, self.last = len(self.last) > 2, self.last[-2:]
        self.cents *= 100
        self.cards.sort(key=lambda card: card.rank)
        return self


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (list[UUID], [ID, UUID(ID)]),
        (set[UUID], {ID}),
        (set[tuple[date, int]], [[DAY, 1]]),
        (dict[date, int], {DAY: 5}),
        (dict[int, Decimal], {"1": "1.5", 2: 2.5}),
        (date, DAY),
        (Decimal | None, 5),
        (set, [1, 1]),
        (deque[date], deque([DAY], 3)),
        (list[Limit], [{"cents": 3}, Limit(4)]),
    ],
    ids=str,
)
def test_old_and_new_entries_have_the_types_that_were_assigned(kind, value):
    for row in (write_with_type_hint(value), codec_of(None).encode_value(value)):
        assert repr(read_stored(kind, row)) == repr(read_back(kind, value)) == repr(value)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Status, Status.PAID),
        (set[Status], {Status.PAID}),
        (dict[Status, date], {Status.PAID: DAY}),
        (dict[date, Sum], {DAY: Sum()}),
        (Visit, {"total": Sum(), "day": DAY, "n": 1}),
        (Sum, Sum(300)),
        (Point, Point(1, AUTUMN)),
        (list[datetime], [AUTUMN]),
    ],
    ids=str,
)
def test_entry_that_was_written_without_its_declared_type_gets_that_type(kind, value):
    assert repr(read_stored(kind, codec_of(None).encode_value(value))) == repr(value)


@pytest.mark.parametrize("kind", [Sum, Point])
def test_entry_of_an_ignored_class_is_read_through_any_serializer(kind):
    value = Sum(300) if kind is Sum else Point(1, DAY)
    row = codec_of(None, "json|binary").encode_value(value)
    assert codec_of(kind, "json|binary").decode_value(row) == value


@pytest.mark.parametrize("is_unconverted", [False, True])
def test_old_entry_of_a_class_is_constructed(is_unconverted):
    codec = codec_of(Sum, has_unconverted_entries=is_unconverted)
    found = codec.decode_value(b'{"cents":300,"euros":0}')
    assert vars(found) == {"cents": 300, "euros": 3, "_currency": "EUR"}


@pytest.mark.parametrize(("is_unconverted", "cents"), [(False, 5), (True, 500)])
def test_assigned_dict_is_converted_once(is_unconverted, cents):
    codec = codec_of(Account, has_unconverted_entries=is_unconverted)
    found = codec.decode_value(b'{"cents":5}')
    assert found.cents == codec.decode_value(codec.encode_value(found)).cents == cents
    assert codec.decode_value(codec.encode_value({"cents": 5})).cents == 500


def test_entry_with_a_state_hint_is_read_as_assigned():
    limit = changed(Limit(), cents=6)
    assert read_back(Sum, changed(Sum(), cents=100)).euros == 0
    assert read_back(Limit, limit).is_exceeded is False
    for kind in (None, dict[str, list[Limit]]):
        assert read_back(kind, {"a": [limit]})["a"][0].is_exceeded is False


def test_construction_derives_fields_without_damaging_others():
    found = read_stored(Account, b'{"last":[1,2,3],"cents":5,"renamed":6,"hidden":7}')
    assert (found.last, found.was_trimmed) == ([2, 3], True)
    assert (found.cents, found.renamed, found.hidden, found.model_extra) == (5, 6, 7, {})


def test_entry_that_its_class_rejects_is_read_as_assigned():
    assert read_stored(Sum, b'{"cents":"many","euros":0}').cents == "many"


def test_entry_whose_state_could_not_be_stored_is_constructed():
    class Rounded(faust.Record):
        cents: Any

        def __post_init__(self):
            self.cents, self.format = round(self.cents), lambda: "EUR"

    found = read_stored(Rounded, write_with_type_hint(changed(Rounded(0), cents=1.6), Rounded))
    assert (found.cents, found.format()) == (2, "EUR")


def test_fraction_in_a_table_of_integers_is_kept():
    assert read_stored(int, b"1.5") == 1.5


def test_table_has_the_type_of_the_topic_that_it_follows():
    app = onceflow.App("shop")
    codec = ValueCodec(app.Table("sums").follow(app.topic("changes", key_type=str, value_type=Sum)))
    assert codec.decode_value(codec_of(None).encode_value(Sum(300))) == Sum(300)


def test_member_of_a_set_gets_the_declared_type():
    assert codec_of(UUID).decode_member(f'"{ID}"'.encode()) == UUID(ID)


def test_json_that_an_operator_enters_gets_the_declared_type():
    declared = codec_of(list[UUID]).declared
    assert declared.parse_user_entered_json(f'["{ID}"]'.encode()) == [UUID(ID)]
