"""The exports of Spark, DuckDB and pandas give the rows that these programs had."""

from __future__ import annotations

import csv
import gzip
import io
import json
import os
import random
import shutil
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import duckdb
import pandas as pd
import pytest

import harness
from harness.state.file_import import import_entries
from onceflow.errors import ConfigError
from onceflow.operate.state_import.cells import RowError
from onceflow.operate.state_import.dialects import RecordReader, parse_array
from onceflow.operate.state_import.file_rows import FileOptions, open_row_file
from onceflow.operate.state_import.scalar_parsing import CellFormat

DIALECTS = ("csv", "spark", "text", "mysql-csv")
CSV = {"dialect": "csv"}
SPARK = Path(harness.__path__[0]) / "spark"
TEXTS = [
    *("plain", 'say "hi"', '"VIP"', "a,b", "CORP\\ann", "C:\\dir\\", "x,\\y\\"),
    *("12 High St\nLeeds", "", None, 'a\\"b', "\\\\host\\share", "\\\\host,x", "tab\there"),
    *('a",b', '"', "\\N"),
]
NOTES = {f"k{number}": each for number, each in enumerate(TEXTS)}


class Contract(NamedTuple):
    region: str | None
    ends: datetime
    times: list[datetime] | None


NEVER = datetime.fromisoformat("9999-12-31")
CONTRACTS = {
    "a": Contract("eu/west 1", NEVER, [NEVER]),
    "b": Contract(None, datetime.fromisoformat("0001-01-02"), []),
    "c": Contract("007", datetime.fromisoformat("2027-06-30T12:00:00.123456"), None),
}


def run_duckdb(*statement):
    with duckdb.connect() as connection:
        return connection.execute(*statement).fetchall()


@pytest.fixture
def read(tmp_path):
    def run(text, kind=str | None, **options):
        (tmp_path / "export").write_bytes(text.encode())
        return import_entries(tmp_path / "export", kind, **options)

    return run


@pytest.mark.parametrize("name", ["flat", "partitioned"])
def test_a_directory_from_spark_gives_its_rows(name):
    assert import_entries(SPARK / name, Contract) == CONTRACTS
    found = run_duckdb(f"SELECT id, region, ends, times FROM '{SPARK / name}/**/*.parquet'")
    assert {key: (ends, times) for key, _, ends, times in found} == {
        key: each[1:] for key, each in CONTRACTS.items()
    }


def test_a_time_zone_does_not_shift_the_instants_of_spark():
    found = import_entries(SPARK / "flat", Contract, zone=ZoneInfo("Europe/Paris"))
    assert found["c"].ends == CONTRACTS["c"].ends.replace(tzinfo=UTC)
    assert found["a"].times == [NEVER.replace(tzinfo=UTC)]


def test_an_ancient_time_in_the_legacy_calendar_is_rejected_if_it_is_imported():
    with pytest.raises(ValueError, match="legacy calendar"):
        import_entries(SPARK / "legacy.parquet", Contract)
    assert import_entries(SPARK / "legacy.parquet", int, values=["n"]) == {"a": 7, "b": 7, "c": 8}


@pytest.mark.parametrize(
    ("name", "dialect"),
    [("default.csv", "spark"), ("default.tsv", "spark"), ("escape_quote.csv", "csv")],
)
def test_the_escapes_of_spark_need_their_dialect(name, dialect):
    with pytest.raises(ConfigError, match=f"--dialect {dialect}"):
        import_entries(SPARK / name, str | None, null="")
    assert import_entries(SPARK / name, str | None, null="", file={"dialect": dialect}) == NOTES


@pytest.mark.parametrize("name", ["_delta_log", "_temporary", "metadata"])
def test_a_directory_that_is_no_finished_export_is_rejected(tmp_path, name):
    (shutil.copytree(SPARK / "flat", tmp_path / "table") / name).mkdir()
    with pytest.raises(ConfigError, match=name):
        import_entries(tmp_path / "table", Contract)


def test_errors_name_the_parts(tmp_path):
    (tmp_path / "0.csv").write_text("")
    (tmp_path / "1.csv").write_text("id,n\nb,1\na,1\n")
    (tmp_path / "2.csv").write_text("id,n\na,2\n")
    with pytest.raises(ConfigError, match=r"2\.csv, line 2: .* already in line 3 of .*1\.csv"):
        import_entries(tmp_path, int)
    (tmp_path / "2.csv").write_text('{"id": "c", "n": 1}')
    with pytest.raises(ConfigError, match=r"2\.csv, line 1: the format is not that of .*1\.csv"):
        import_entries(tmp_path, int)


def test_compressed_parts_without_rows_are_skipped(tmp_path):
    for number, content in enumerate([b"", b"id,sum\na,1\n", b"", b"id,sum\nb,2\n"]):
        (tmp_path / f"part-{number}.csv.gz").write_bytes(gzip.compress(content))
    assert import_entries(tmp_path, int) == {"a": 1, "b": 2}


def test_a_partition_needs_a_type_if_it_may_be_a_number(tmp_path):
    pd.DataFrame({"id": ["a"], "year": [2026]}).to_parquet(tmp_path, partition_cols=["year"])
    assert import_entries(tmp_path, int) == {"a": 2026}
    assert import_entries(tmp_path, dict[str, Any], types={"year": str}) == {"a": {"year": "2026"}}
    with pytest.raises(ValueError, match="--type year=int"):
        import_entries(tmp_path, dict[str, Any])


def test_the_partitions_of_duckdb_become_columns(tmp_path):
    rows = "SELECT unnest(['a', 'b', 'c']) id, unnest(['x/y %', NULL, '007']) v"
    run_duckdb(f"COPY ({rows}) TO '{tmp_path}/x' (FORMAT parquet, PARTITION_BY v)")
    assert import_entries(tmp_path / "x", str | None) == {"a": "x/y %", "b": None, "c": "007"}


def test_pandas_int96_times_do_not_wrap_around(tmp_path):
    frame = pd.DataFrame({"id": ["a"], "ends": pd.Series([NEVER], dtype="datetime64[us]")})
    frame.to_parquet(tmp_path / "export", use_deprecated_int96_timestamps=True)
    assert import_entries(tmp_path / "export", datetime) == {"a": NEVER}


@pytest.mark.parametrize("options", ["", ", DELIMITER '\t'", ", FORCE_QUOTE *"])
def test_duckdb_csv_tells_empty_text_from_null(tmp_path, options):
    query = f"COPY (SELECT unnest(?) id, unnest(?) note) TO '{tmp_path}/x' (FORMAT csv{options})"
    run_duckdb(query, [[*NOTES], TEXTS])
    assert import_entries(tmp_path / "x", str | None, null="", file=CSV) == NOTES


@pytest.mark.parametrize("quoting", [csv.QUOTE_MINIMAL, csv.QUOTE_ALL, csv.QUOTE_NONNUMERIC])
@pytest.mark.parametrize("delimiter", [",", "\t"])
def test_pandas_csv_keeps_its_backslashes_and_missing_values(read, quoting, delimiter):
    notes = {key: each for key, each in NOTES.items() if each not in ("", "\\N")}
    frame = pd.DataFrame({"id": [*notes], "note": [*notes.values()]})
    assert read(frame.to_csv(sep=delimiter, quoting=quoting), file=CSV) == notes


def test_the_bytes_of_duckdb_and_pandas_need_an_option(read, tmp_path):
    data = bytes(range(256))
    run_duckdb(f"COPY (SELECT 'a' id, ? v) TO '{tmp_path}/x' (FORMAT csv)", [data])
    for text in ((tmp_path / "x").read_text(), pd.DataFrame({"id": ["a"], "v": [data]}).to_csv()):
        with pytest.raises((ConfigError, ValueError), match="--bytes escaped"):
            read(text, bytes, file=CSV)
        assert read(text, bytes, bytes_format="escaped", file=CSV) == {"a": data}


@pytest.mark.parametrize(
    ("text", "kind", "cause"),
    [
        ("id\tv\na\tx\\t\nb\t\\N\n", str, "--dialect text"),
        ('id\tv\na\t"x\nb\tLeeds\n', str, "invalid quotes"),
        ('id\tv\na\t"x\\n\nb\ty"\n', str, "--dialect text"),
        ("id,v\na,\\x00\nb,plain\n", bytes, "--bytes"),
    ],
)
def test_a_file_with_two_readings_is_not_guessed(read, text, kind, cause):
    with pytest.raises((ConfigError, ValueError)) as caught:
        read(text, kind)
    assert cause in str(caught.value)


@pytest.mark.parametrize(
    ("text", "kind", "option"),
    [
        ("id\tv\na\t12 High St\\nLeeds\n", str, r"line 2: \\n may be an escape"),
        ("id\tv\na\tNULL\nb\tC:\\\\new\n", str, "line 3: .* --dialect text"),
        ('id,v\na,"say \\"hi\\""\n', str, "--dialect spark"),
        ("id,v\na,\\N\r\n", str | None, "--dialect text"),
        ("v|id\n\\N|a", str | None, "--dialect text"),
        ('id,v\n"a",""\n', str | None, "--null ''"),
        ("id,v\na,0x00FF\n", bytes, "--bytes hex"),
        ("id,v\na,[00 FF]\n", bytes, "--bytes hex"),
        ("id,v\na,\\000\\377\n", bytes, "--bytes escaped"),
    ],
)
def test_plain_csv_with_a_second_reading_needs_an_option(read, text, kind, option):
    with pytest.raises((ConfigError, ValueError), match=option):
        read(text, kind)


def test_whole_quotes_and_other_backslashes_are_csv(read):
    assert read('id\tv\na\t"VIP"\n') == {"a": "VIP"}
    assert read('id\tv\r\na\t"Lee, Ann"\r\n') == {"a": "Lee, Ann"}
    paths = {"a": "C:\\new\\table", "b": "\\\\host\\N", "c": "\\New\\"}
    assert read("id,v\n" + "".join(f"{k},{v}\n" for k, v in paths.items())) == paths


def test_options_decide_what_quoted_empty_text_is(read):
    assert read('id,v\n"a",""\n', null="") == {"a": ""}
    assert read('id,v\n"a",""\n', null='""') == {"a": None}


def test_a_column_keeps_the_order_of_day_and_month_that_it_has_shown(read):
    assert read("id,v\na,13/01/2026\nb,01/02/2026\n", datetime)["b"].month == 2
    with pytest.raises(ValueError, match="--date-format"):
        read("id,v\na,13/01/2026\nb,01/13/2026\n", datetime)


def test_all_rows_decide_the_delimiter_of_a_file_without_a_header(read):
    assert read("a,x;y\nb,z\n", file={"columns": ["id", "v"]}) == {"a": "x;y", "b": "z"}


@pytest.mark.parametrize("text", ['a\t"x" y,z\nb\tv,w\n', 'b\tv,w\na\t"x" y,z\n'])
def test_invalid_quotes_do_not_change_the_delimiter_of_a_file_without_a_header(read, text):
    file = {"columns": ["id", "v"]}
    with pytest.raises(ConfigError, match=r"invalid quotes.*--dialect text"):
        read(text, file=file)
    assert read(text, file=file | {"dialect": "text"}) == {"a": '"x" y,z', "b": "v,w"}
    assert read('"a;b",x\n"c;d",y\n', file=file) == {"a;b": "x", "c;d": "y"}
    assert read('"a",x;y\n"b",z\n', file=file) == {"a": "x;y", "b": "z"}


def test_a_pipe_is_read():
    source, sink = os.pipe()
    with os.fdopen(source, "rb"):
        with os.fdopen(sink, "wb") as file:
            file.write((SPARK / "default.csv").read_bytes())
        path = Path(f"/dev/fd/{source}")
        assert import_entries(path, str | None, null="", file={"dialect": "spark"}) == NOTES


def test_any_text_is_split_as_python_does_or_rejected():
    draw = random.Random(1)
    for _ in range(2000):
        text = "".join(draw.choices('a,,""\\\\Nn\n\r{} ', k=draw.randrange(12)))
        lines = [*io.StringIO(text, newline="")]
        found = expected = None
        for dialect in reversed(DIALECTS):
            found = None
            with suppress(RowError):
                found = [each.cells for each in RecordReader(enumerate(lines), dialect, ",", "\n")]
        with suppress(csv.Error):
            expected = [each or [""] for each in csv.reader(lines, strict=True)]
        assert found == expected, text
        assert isinstance(parse_array("{" + text), list | None)


def test_any_file_gives_rows_or_a_message(tmp_path):
    draw, path, count = random.Random(2), tmp_path / "export", 0
    for _ in range(200):
        cells = ["".join(draw.choices('a"\\\\Nn\n\t', k=draw.randrange(4))) for _ in range(4)]
        path.write_text("id\tv\n{}\t{}\n{}\t{}\n".format(*cells))
        options = FileOptions(path, dialect=draw.choice([None, *DIALECTS]))
        with suppress(ConfigError), open_row_file(options, "id", CellFormat()) as file:
            assert all([*row] == ["id", "v"] for _, row in file.read_rows(bool))
            count += 1
    assert count > 20


def test_json_lines_from_copy_need_the_dialect_text(read):
    rows = (json.dumps({"id": key, "note": note}) for key, note in NOTES.items())
    copied = "\n".join(rows).replace("\\", "\\\\")
    assert read(copied, file={"dialect": "text"}) == NOTES
    with pytest.raises(ConfigError, match=r"line 2: invalid JSON.*add --dialect text"):
        read(copied)
