"""The columns of a batch hold the same values that a per-record agent receives."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import Optional

import faust
import pyarrow as pa
import pytest
from faust.models.fields import StringField
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.sampling import examples
from onceflow.columns.record_batch import RecordBatch
from onceflow.engine.adapter.record_field_columns import describe_record_fields
from onceflow.errors import ColumnDecodeError
from onceflow.serialization.topics.json_codec import write_json


class Plain(faust.Record):
    text: str
    number: int
    share: float
    flag: bool
    numbers: list[int]
    note: Optional[str]  # noqa: UP045 - as users of Faust write it


class Beats(faust.Record):
    """Filebeat's names."""

    message: str
    timestamp: Optional[str] = StringField(input_name="@timestamp", required=False)  # noqa: UP045
    host: str = StringField(input_name="host.name", required=False, default="-")


class Defaults(faust.Record):
    text: str = "none"
    number: Optional[int] = 7  # noqa: UP045
    share: float = 0.5
    numbers: list[int] = [1, 2]  # noqa: RUF012 - as users write it


class Times(faust.Record, isodates=True):
    at: datetime
    until: Optional[datetime] = None  # noqa: UP045
    others: list[datetime] = []  # noqa: RUF012


class Texts(faust.Record):
    """Without ``isodates`` an agent gets the texts of times."""

    at: datetime


class Coerced(faust.Record, coerce=True):
    text: str
    number: int
    flag: bool
    share: float = 1.0


class Checked(faust.Record, validation=True):
    number: int
    text: str = ""


class Upper(faust.Record):
    text: str

    def __post_init__(self):
        self.text = str(self.text).upper()


class Base(faust.Record, polymorphic_fields=True):
    text: str
    number: int = 1


class Derived(Base, polymorphic_fields=True):
    number: int = 2


app = faust.App("readers", broker="onceflow://localhost:1")
CLASSES = (Plain, Beats, Defaults, Times, Texts, Coerced, Checked, Upper, Base)
TOPICS = {cls: app.topic(cls.__name__, value_type=cls) for cls in CLASSES}

USUAL = {
    str: st.text(max_size=3),
    int: st.integers(-(2**63), 2**63 - 1),
    float: st.floats(allow_nan=False),
    bool: st.booleans(),
    datetime: st.sampled_from(
        [
            "2024-05-01T10:00:00.5Z",
            "2024-05-01T10:00:00.123456789Z",
            "2024-05-01T12:00:00+02",
            "20240501T100000Z",
            "2024-05-01 10:00:00",
        ]
    ),
}
ODD = st.sampled_from([None, "", "5", 5, 5.0, 5.5, True, 2**70, [], ["x"], {"a": 1}, "x"])


@st.composite
def documents(draw, cls):
    """JSON objects as such a class has them: most fields as they should be, some otherwise."""
    found = {}
    for name, field in cls._options.descriptors.items():
        kind = str(cls._options.fields[name])
        usual = next((USUAL[each] for each in USUAL if each.__name__ in kind), USUAL[str])
        if "ist[" in kind:
            usual = st.lists(usual, max_size=2)
        value = draw(st.one_of(*[usual] * 9, ODD))
        if draw(st.integers(0, 9)) or field.required:
            found[field.input_name] = value
    if draw(st.integers(0, 4)) == 0:
        named = Derived if cls is Base else cls
        found["__faust"] = {"ns": named._options.namespace}
    return write_json(found)


def instant(value):
    """A time or its text as the column has it: in UTC, where none is named."""
    if isinstance(value, list):
        return [instant(each) for each in value]
    if isinstance(value, str):
        value = datetime.fromisoformat(value)
    return value if value is None or value.tzinfo else value.replace(tzinfo=UTC)


@pytest.mark.parametrize("cls", CLASSES, ids=lambda cls: cls.__name__)
@given(data=st.data())
@settings(max_examples=examples(60), deadline=None)
def test_batch_columns_match_per_record_values(cls, data):
    raws = data.draw(st.lists(documents(cls), min_size=1, max_size=3))
    topic = TOPICS[cls]
    numbers = list(range(len(raws)))
    batch = RecordBatch(
        "t",
        0,
        [None] * len(raws),
        raws,
        numbers,
        numbers,
        None,
        lambda: describe_record_fields(topic),
    )
    unfit = [index for index, raw in enumerate(raws) if not fits(topic, raw)]
    if unfit:
        with pytest.raises(ColumnDecodeError) as refused:
            batch.to_arrow()
        assert refused.value.index in unfit
        return
    columns = batch.to_arrow()
    for index, raw in enumerate(raws):
        one = topic.codecs.decode_value(raw)
        for field in batch.schema().schema:
            single = getattr(one, field.name)
            is_time = "timestamp" in str(field.type)
            assert columns[field.name][index].as_py() == (instant(single) if is_time else single)


def fits(topic, raw):
    """Whether an agent gets the record, and its columns could hold it."""
    try:
        one = topic.codecs.decode_value(raw)
        for field in describe_record_fields(topic).schema:
            value = getattr(one, field.name)
            is_time = "timestamp" in str(field.type)
            value = instant(value) if is_time else value
            [held] = pa.array([value], field.type).to_pylist()
            if held != value or (value is None and not field.nullable):
                return False
    except ValueError, TypeError, OverflowError, AttributeError, pa.ArrowException:
        return False
    except faust.exceptions.ValueDecodeError:
        return False
    return True


def test_filebeat_field_names_are_read():
    raw = json.dumps({"@timestamp": "2024-05-01T10:00:00.000Z", "message": "GET /"}).encode()
    batch = RecordBatch(
        "t", 0, [None], [raw], [0], [0], None, lambda: describe_record_fields(TOPICS[Beats])
    )
    [row] = batch.to_arrow().to_pylist()
    assert (row["timestamp"], row["host"]) == ("2024-05-01T10:00:00.000Z", "-")
