"""A savepoint's files give back their bytes, can be queried, and reveal any damage."""

import json
from datetime import datetime

import duckdb
import pytest

from harness.commands.command_line import run_command
from onceflow.decisions.upgrade.table_manifest import TableDefinition
from onceflow.engine.tables.row_decoders import TableRowDecoder
from onceflow.errors import ConfigError, OnceflowError, StorageFailed
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun
from onceflow.operate.savepoint import files
from onceflow.operate.savepoint.files import SavepointWriter, open_savepoint
from onceflow.operate.savepoint.manifest import InputKind, Manifest, SavedInput, SavedTable
from onceflow.operate.savepoint.storage import format_location
from onceflow.state.restore import StoreKeyLayout

PLAIN = TableRowDecoder(StoreKeyLayout.PLAIN, json_keys=True, json_values=True)
WINDOWED = TableRowDecoder(StoreKeyLayout.WINDOWED, json_keys=True, json_values=True)
RAW = TableRowDecoder(StoreKeyLayout.PLAIN, json_keys=False, json_values=False)
BETWEEN = Partition("shop-by-card-repartition", 0)
RECORDS = [3, 7], [None, b""], [b"\xff", None], [-1, 5], [None, [("a", None), ("a", b"\x00")]]
TABLE_FILE = "tables/balance/0.parquet"


def save(directory, rows=((b'"ann"', b"1"),), decoder=PLAIN, writer=None):
    writer = writer or SavepointWriter(str(directory))
    file = writer.write_rows("balance", 0, decoder, [([key], [value]) for key, value in rows])
    table = SavedTable(TableDefinition("log", 1), "PLAIN", (file,), (((b"grace", b"\xff"),),))
    in_flight = writer.write_in_flight(BETWEEN, [RecordRun(BETWEEN, *RECORDS, 0, 0)])
    inputs = (SavedInput(*BETWEEN, InputKind.INTERNAL, "id", 3, "", in_flight=in_flight),)
    facts = {"app_id": "shop", "cluster_id": "", "release": "0.4.0", "created_ms": 0}
    writer.complete(Manifest(**facts, tables={"balance": table}, inputs=inputs))
    return open_savepoint(str(directory))


def query(directory, columns):
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
        return database.read_parquet(f"{directory}/tables/*/*.parquet").select(columns).fetchall()


def test_rows_and_records_come_back_exactly(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "_ROW_GROUP_BYTES", 100)
    rows = [(b"", b""), (b"\xff", b"\x00"), *[(b"%d" % n, b" 1\t\n") for n in range(20)]]
    savepoint = save(tmp_path, rows)
    found = [row for each in savepoint.iter_rows("balance", 0) for row in zip(*each, strict=True)]
    assert found == [(b"grace", b"\xff"), *rows]
    [run] = savepoint.iter_in_flight(BETWEEN)
    assert (run.offsets, run.keys, run.values, run.kafka_timestamps, run.headers) == RECORDS


@pytest.mark.parametrize(
    ("decoder", "row", "shown"),
    [
        (PLAIN, (b'"ann"', b"12"), ("ann", "12")),
        (PLAIN, (b'""', b'" a "\t\n'), ("", " a ")),
        (PLAIN, (rb'"\u00e4\""', rb'"\ud800"'), ('ä"', r"\ud800")),
        (PLAIN, (b'["a",1]', b'{\t\n\r "cents":1}'), ('["a",1]', '{"cents":1}')),
        (RAW, (b'"ann"', b" x"), ('"ann"', " x")),
        (WINDOWED, (b"foreign", b"2"), (None, None)),
        (RAW, (b"ann", b"\x80"), ("ann", '{"hex":"80"}')),
        (WINDOWED, (b'[["a,",1],[0.0,59.9]]', b"2"), ('["a,",1]', "2")),
        (WINDOWED, (b"[\"b'ann'\",[0.0,59.9]]", b"2"), ("ann", "2")),
    ],
)
def test_duckdb_shows_strings_as_they_are_and_all_else_as_json(tmp_path, decoder, row, shown):
    save(tmp_path, [row], decoder)
    assert query(tmp_path, "key, value") == [shown]


@pytest.mark.parametrize("value", [b"2", b"\x80"])
def test_duckdb_shows_windows_as_timestamps(tmp_path, value):
    save(tmp_path, [(b'["ann",[60.0,119.9]]', value)], WINDOWED)
    expected = map(datetime.fromisoformat, ["1970-01-01T00:01:00", "1970-01-01T00:01:59.9"])
    assert query(tmp_path, "window_start, window_end") == [tuple(expected)]


def test_show_needs_only_the_files(tmp_path):
    save(tmp_path)
    code, output, _ = run_command("savepoint", "show", tmp_path.as_uri(), "-o", "json")
    shown = json.loads(output)
    assert (code, shown["tables"][0]["rows"], shown["inputs"][0]["in_flight"]) == (0, 1, 2)
    assert run_command("savepoint", "show", str(tmp_path / "typo"))[0] == 2


@pytest.mark.parametrize(
    ("path", "change", "code", "phrase"),
    [
        (TABLE_FILE, None, 4, "is missing"),
        (TABLE_FILE, (b"ann", b"anm"), 4, "checksum"),
        (f"in-flight/{BETWEEN.topic}/0.parquet", (b"PAR1", b""), 4, "checksum"),
        ("manifest.json", None, 4, "is incomplete"),
        ("manifest.json", (b'"offset": 3', b'"offset": 2'), 4, "checksum"),
        ("manifest.json", (b"}", b""), 4, "is damaged"),
        ("manifest.json", (b"shop", b"\xff"), 4, "is damaged"),
        ("manifest.json", (b'"format_version": 1', b'"format_version": 2'), 2, "has format 2"),
    ],
)
def test_show_refuses_what_cannot_be_restored(tmp_path, path, change, code, phrase):
    save(tmp_path)
    file = tmp_path / path
    file.write_bytes(file.read_bytes().replace(*change)) if change else file.unlink()
    found, _, message = run_command("savepoint", "show", str(tmp_path))
    assert (found, phrase in message) == (code, True), message


def test_a_later_command_replaces_an_incomplete_savepoint_and_stops_its_writer(tmp_path):
    earlier = SavepointWriter(str(tmp_path))
    earlier.write_rows("balance", 1, PLAIN, [([b'"stale"'], [b"1"])])
    savepoint = save(tmp_path)
    with pytest.raises(OnceflowError, match="Another command"):
        save(tmp_path, [], writer=earlier)
    savepoint.verify()
    assert query(tmp_path, "key") == [("ann",)]


def test_complete_savepoints_and_other_files_are_never_overwritten(tmp_path):
    savepoint = save(tmp_path / "monday")
    with pytest.raises(ConfigError, match="already has a savepoint"):
        save(tmp_path / "monday")
    with pytest.raises(ConfigError, match="contains monday"):
        save(tmp_path)
    with pytest.raises(StorageFailed):
        save(tmp_path / "monday" / TABLE_FILE)
    savepoint.verify()


def test_a_location_is_shown_without_credentials():
    assert format_location("s3://id:se/cr@t@backups/monday?region=x") == "s3://backups/monday"


def test_a_users_own_parquet_files_are_never_deleted(tmp_path):
    (own := tmp_path / "tables/orders/0.parquet").parent.mkdir(parents=True)
    own.write_bytes(b"orders")
    with pytest.raises(ConfigError, match="a directory of its own"):
        SavepointWriter(str(tmp_path))
    assert own.read_bytes() == b"orders"
