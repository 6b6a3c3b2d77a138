"""A file gives the entries that its author meant, or an error with the line and the cause."""

from __future__ import annotations

import gzip
import io
import re
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import attrs
import faust
import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
import pydantic
import pytest

from harness.state.file_import import import_entries
from onceflow.errors import ConfigError
from onceflow.operate.state import scratch_store
from onceflow.operate.state_import import staging


@pytest.fixture
def read(tmp_path):
    def run(content, kind=Decimal, **options):
        path = tmp_path / "export"
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        return import_entries(path, kind, **options)

    return run


def to_parquet(**columns):
    pq.write_table(pa.table(columns), file := io.BytesIO())
    return file.getvalue()


CLEAN = "id,sum\n007,1234.50\nZoë,-0.10\n"
LINES = '{"id": "007", "sum": 1234.50}\n\n{"sum": "-0.10", "id": "Zo\\u00eb"}'
PARQUET = to_parquet(id=["007", "Zoë"], sum=[Decimal("1234.50"), Decimal("-0.10")])
SAVED = {
    **{e: (CLEAN.encode(e), {}) for e in ("utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32")},
    "cp1252": (CLEAN.encode("cp1252"), {"file": {"encoding": "cp1252"}}),
    "crlf": (CLEAN.replace("\n", "\r\n"), {}),
    "cr": (CLEAN.replace("\n", "\r"), {}),
    "tabs": (CLEAN.replace(",", "\t"), {}),
    "gzip": (gzip.compress(CLEAN.encode()), {}),
    "german": ('sep=;\nSalden;\n;\nID;Sum\n="007";1.234,50\n;\nZoë;\u22120,10', {}),
    "grouped": (CLEAN.replace("1234.50", '"1,234.50"'), {}),
    "pandas": (",id,sum\n0,007,1234.50\n1,Zoë,-0.10\n", {}),
    "padded": (CLEAN.replace(",", " , "), {"spaces": "trim"}),
    "spaced quotes": ('"id", "sum"\n"007", "1,234.50"\n"Zoë",  -0.10\n', {}),
    "dos": (CLEAN + "\x1a", {}),
    "dos without a last line end": (CLEAN.rstrip() + "\x1a", {}),
    "headless": (CLEAN.partition("\n")[2], {"file": {"columns": ["id", "sum"]}}),
    "json": (LINES, {}),
    "powershell": (LINES.replace("\n", "\r\n").encode("utf-16"), {}),
    "parquet": (PARQUET, {}),
    "gzipped parquet": (gzip.compress(PARQUET), {}),
}


@pytest.mark.parametrize("name", SAVED)
def test_every_way_of_saving_gives_the_same_entries(read, name):
    content, options = SAVED[name]
    assert repr(read(content, **options)) == "{'007': Decimal('1234.50'), 'Zoë': Decimal('-0.10')}"


def test_quotes_after_a_space_are_no_text_if_the_header_has_them(read):
    assert read('"id", "name"\n"a", "Ann"\n', str, spaces="trim") == {"a": "Ann"}
    assert read('id,name\na, "Ann"\n', str, spaces="keep") == {"a": ' "Ann"'}


def test_an_encoding_that_contradicts_the_file_is_rejected(read):
    with pytest.raises(ConfigError, match="marked as UTF-8; remove --encoding cp1252"):
        read(CLEAN.encode("utf-8-sig"), file={"encoding": "cp1252"})


DAMAGED = {
    "line 3: the text is not valid UTF-8": CLEAN.encode("cp1252"),
    "line 4: the header has 2 columns, but this row has 3": 'id,sum\n"a\nb",1\nc,1,50\n',
    "line 2: the header has 3 columns, but this row has 4": "id,sum,note\nc,1,50,\n",
    "line 2: invalid quotes": 'id,sum\n"a,1\nb,2\n',
    "line 4: the line repeats the header": f"{CLEAN}\ufeff{CLEAN}",
    "line 1: two columns are named 'sum'": "id,sum,sum\na,1,2",
    "no header has the column 'id'": "a,1\n",
    "the file is damaged": gzip.compress(CLEAN.encode())[:-5],
    "line 3: invalid JSON": LINES[:-1],
    "line 1: this is not a JSON object": '[{"id": "a", "sum": 1}]',
    "row 1: the Parquet data": PARQUET[:-9],
    "a spreadsheet": b"PK\x03\x04",
    "every entry needs a key": "id,sum\n,1",
    "a spreadsheet has rounded": "id,sum\n1.23457E+15,1",
    "with the decimal separator '.'": "id;sum\na;1.5\nb;1,5",
}


@pytest.mark.parametrize("cause", DAMAGED)
def test_a_damaged_file_is_rejected(read, cause):
    with pytest.raises((ConfigError, ValueError), match=re.escape(cause)):
        read(DAMAGED[cause])


class Tier(Enum):
    GOLD = 1


PARIS = ZoneInfo("Europe/Paris")


@pytest.mark.parametrize(
    ("cell", "kind", "options", "expected"),
    [
        ("1.234", int, {"decimal_separator": ","}, 1234),
        ("1,234", Decimal, {"decimal_separator": ","}, Decimal("1.234")),
        ("0,125", float, {}, 0.125),
        ("12.0", int, {}, 12),
        ("-1 234 567", int, {}, -1234567),
        ("9007199254740993", int, {}, 2**53 + 1),
        ("FALSE", bool, {}, False),
        ("\\N", int | None, {"file": {"dialect": "csv"}}, None),
        ("NULL", str | None, {"null": "NULL"}, None),
        ("NA", str | None, {}, "NA"),
        ('"a\r\n""b"""', str, {}, 'a\r\n"b"'),
        ("01/02/2026", date, {"date_format": "%d/%m/%Y"}, date(2026, 2, 1)),
        ("2026-02-01 00:00:00", date, {}, date(2026, 2, 1)),
        ("2026-02-01 09:00:00+00", datetime, {}, datetime(2026, 2, 1, 9, tzinfo=UTC)),
        ("2026-02-01 09:00", datetime, {"zone": PARIS}, datetime(2026, 2, 1, 9, tzinfo=PARIS)),
        ("1769904000000", datetime, {}, datetime(2026, 2, 1, tzinfo=UTC)),
        ("2026/01/02", date, {}, date(2026, 1, 2)),
        ("2 Jan 2026", date, {}, date(2026, 1, 2)),
        ("January 2, 2026", date, {"date_format": "%d.%m.%Y"}, date(2026, 1, 2)),
        ("13.01.2026 09:00", datetime, {"zone": PARIS}, datetime(2026, 1, 13, 9, tzinfo=PARIS)),
        ("1/13/2026", date, {}, date(2026, 1, 13)),
        ("\\x00ff", bytes, {}, b"\x00\xff"),
        ("\\x00ff", bytes, {"bytes_format": "text"}, b"\\x00ff"),
        ("0xab12", bytes, {}, b"0xab12"),
        ("[00 FF]", bytes, {"bytes_format": "hex"}, b"\x00\xff"),
        ("AP8Q", bytes, {"bytes_format": "base64"}, b"\x00\xff\x10"),
        ("{{1,2},{3,NULL}}", list[list[int | None]], {}, [[1, 2], [3, None]]),
        ("GOLD", Tier, {}, Tier.GOLD),
        ("[0.10]", list[Decimal], {}, [Decimal("0.10")]),
        ('{"1": [2]}', dict[int, set[int]], {"values": ["v"]}, {1: {2}}),
        ("5", dict, {"values": ["n=v"], "types": {"v": int}}, {"n": 5}),
    ],
)
def test_a_cell_gets_the_declared_type(read, cell, kind, options, expected):
    assert repr(read(f"id;v\na;{cell}", kind, **options)["a"]) == repr(expected)


@pytest.mark.parametrize(
    ("cell", "kind", "cause"),
    [
        ("1,234", Decimal, "--decimal-separator"),
        ("1.000", int, "--decimal-separator"),
        ("1.23E+15", int, "rounded"),
        ("", int, "not a plain number"),
        ("NaN", Decimal, "not a plain number"),
        ("01/02/2026", date, "--date-format"),
        ("13/13/2026", date, "--date-format"),
        ("{1,2}", list, "list[int]"),
        ("{'a', 'b'}", set[str], "PostgreSQL array"),
        ("{'a'}", set[str], "PostgreSQL array"),
        ("2026-02", date, "--date-format"),
        ("2026-10-25 02:30", datetime, "occurs twice"),
        ("NULL", str | None, "--null"),
        ("b ", str, "--spaces"),
        ("5", dict[str, Any], "--type 'v=TYPE'"),
        ("5", int | str, "--type 'v=TYPE'"),
    ],
)
def test_an_ambiguous_cell_is_not_guessed(read, cell, kind, cause):
    with pytest.raises(ValueError, match=re.escape(cause)):
        read(f"id;v\na;{cell}", kind, zone=PARIS, values=["v"] if kind == int | str else ())


@dataclass
class Plain:
    total: Decimal = Decimal(0)
    days: list[date] = field(default_factory=list)


class Validated(pydantic.BaseModel):
    amount: Decimal = pydantic.Field(alias="total")
    days: list[date]


@pydantic.dataclasses.dataclass
class ValidatedDataclass:
    days: list[date]
    amount: Decimal = pydantic.Field(alias="total")


@attrs.define
class Attributes:
    total: Decimal
    days: list[date]


class Struct(msgspec.Struct, rename="upper"):
    total: Decimal
    days: list[date]


class Record(faust.Record):
    total: Decimal
    days: list[date]


class Pair(NamedTuple):
    total: Decimal
    days: list[date]


class Members(TypedDict):
    total: Decimal
    days: list[date]


@pytest.mark.parametrize(
    "cls", [Plain, Validated, ValidatedDataclass, Attributes, Struct, Record, Pair, Members]
)
def test_columns_become_the_fields_of_a_class(read, cls):
    expected = repr({"a": cls(total=Decimal("0.1"), days=[date(2026, 2, 1)])})
    for content in (
        'id;Total;days;other\na;0,1;["2026-02-01"];x',
        '{"id": "a", "total": 0.1, "days": ["2026-02-01"]}',
        to_parquet(id=["a"], total=pa.array([0.1], pa.float32()), days=[[date(2026, 2, 1)]]),
    ):
        assert repr(read(content, cls)) == expected


def test_a_misspelled_column_does_not_leave_a_field_at_its_default(read):
    with pytest.raises(ValueError, match="the field 'total' of Plain is not among id, totl"):
        read("id,totl\na,5", Plain)
    assert read("id,totl\na,5", Plain, values=["total=totl"]) == {"a": Plain(Decimal(5))}


def test_equal_keys_are_duplicates_also_beyond_the_memory_limit(read, monkeypatch):
    monkeypatch.setattr(scratch_store, "_MEMORY_BYTES", 2000)
    monkeypatch.setattr(staging, "_BUFFER_BYTES", 100)
    rows = "".join(f"{n}.5,1\n" for n in range(100))
    with pytest.raises(ConfigError, match=r"line 102: the key .*1\.50.* is already in line 3"):
        read(f"id,sum\n{rows}1.50,2", key=Decimal)


def test_the_default_shows_the_names_and_types_within_a_dict(read):
    for content in ("id,N,Total\na,2,0.10", '{"id": "a", "n": 2, "total": 0.10}'):
        found = read(content, None, default=lambda: {"n": 0, "total": Decimal(0)})
        assert repr(found) == "{'a': {'n': 2, 'total': Decimal('0.10')}}"


class Noted(NamedTuple):
    note: str | None


def test_json_may_omit_nulls(read):
    content = '{"id": "a", "note": "x", "other": 1}\n{"id": "b", "other": 1}'
    assert read(content, Noted) == {"a": Noted("x"), "b": Noted(None)}


def test_parquet_columns_that_are_not_imported_are_not_read(read):
    table = pa.table({"id": ["a"], "Total": [5], "days": [[date(2026, 2, 1)]], "scan": ["x" * 99]})
    pq.write_table(table, file := io.BytesIO(), compression="none", write_page_checksum=True)
    damaged = file.getvalue().replace(b"x" * 99, b"y" * 99, 1)
    assert read(damaged, int, values=["total"]) == {"a": 5}
    assert read(damaged, dict, values=["n=total"]) == {"a": {"n": 5}}
    assert read(damaged, Plain) == {"a": Plain(Decimal(5), [date(2026, 2, 1)])}
    with pytest.raises(ConfigError, match="checksum"):
        read(damaged, dict)


class Open(pydantic.BaseModel, extra="allow"):
    total: int


def test_parquet_columns_that_are_not_read_keep_their_names(read):
    assert read(to_parquet(id=["a"], total=[1], n=[2]), Open) == {"a": Open(total=1, n=2)}
    assert read(to_parquet(**{"id": ["a"], "a.b": [1]}), int, values=["a.b"]) == {"a": 1}
    with pytest.raises(ValueError, match="the field 'total' of Plain is not among id, totl"):
        read(to_parquet(id=["a"], totl=[5]), Plain)
    with pytest.raises(ValueError, match="'id' is not among the columns key, cents"):
        read(to_parquet(key=["a"], cents=[5]), int, values=["sum"])


@pytest.mark.parametrize(
    ("cell", "kind", "cause"),
    [
        ("-" + "1" * 500_000, int, "too long for an integer"),
        ("{" + '"\\' * 100_000, list[str], "PostgreSQL array"),
    ],
    ids=["integer", "array"],
)
def test_an_excessive_cell_is_rejected_by_its_cause(read, cell, kind, cause):
    with pytest.raises(ValueError, match=cause):
        read(f"id;v\na;{cell}", kind, file={"dialect": "csv"})


@pytest.mark.parametrize("levels", [400, 2_000])
def test_a_value_that_is_nested_too_deeply_is_rejected_with_the_limit(read, levels):
    with pytest.raises((ConfigError, ValueError), match=r"nested too deeply.* 100 levels"):
        read('{"id": "a", "doc": ' + '{"a": ' * levels + "1" + "}" * levels + "}", dict)
