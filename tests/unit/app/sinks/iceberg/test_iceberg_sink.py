"""The sink's commits on a real table, its arguments and its errors."""

from __future__ import annotations

import os
import threading
import traceback
from datetime import timedelta

import pyarrow as pa
import pytest
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.exceptions import CommitFailedException, CommitStateUnknownException

from onceflow.errors import ConfigError, DataAtRisk, OnceflowError, ParticipantUnavailable
from onceflow.sinks import Iceberg
from onceflow.sinks.gid import Scope
from onceflow.sinks.iceberg.connection import CatalogConnection
from onceflow.sinks.outbox import BatchPolicy, ProgressMoved

COLUMNS = {"id": pa.int64()}
HUSH = "hush/7xq"


@pytest.fixture
def intercept(monkeypatch):
    """Pass the catalog's next commit to a function, which decides when it takes effect."""

    def install(function):
        original = SqlCatalog.commit_table

        def commit_table(*arguments):
            monkeypatch.setattr(SqlCatalog, "commit_table", original)
            return function(lambda: original(*arguments))

        monkeypatch.setattr(SqlCatalog, "commit_table", commit_table)

    return install


@pytest.mark.parametrize("earlier", [[], [1]])
def test_zombie_is_rejected_after_it_has_compared_the_offsets(lake, intercept, earlier):
    zombie, owner = lake.create(COLUMNS), lake.open()
    for each in earlier:
        lake.deliver(zombie, {"id": each})
    intercept(lambda send: lake.deliver(owner, {"id": 2}) or send())
    with pytest.raises(ProgressMoved):
        lake.deliver(zombie, {"id": 2})
    assert lake.read_ids() == [*earlier, 2]


def test_conflict_with_another_partition_is_retried(lake, intercept):
    sink, other = lake.create(COLUMNS), lake.open()
    lake.write(other, other.encode({"id": 1}).payload, number=1)
    intercept(lambda send: other.commit() or send())
    lake.deliver(sink, {"id": 2})
    assert (lake.read_ids(), sorted(sink.progress())) == ([1, 2], [0, 1])


@pytest.mark.parametrize("error", [CommitFailedException, CommitStateUnknownException])
def test_applied_commit_that_reports_a_failure_is_not_repeated(lake, intercept, error):
    def fail(send):
        send()
        raise error

    sink = lake.create(COLUMNS)
    intercept(fail)
    with pytest.raises(ParticipantUnavailable):
        lake.deliver(sink, {"id": 1})
    assert (lake.read_ids(), sink.progress()[0].offset) == ([1], 1)


def test_hung_call_times_out_and_the_sink_stays_usable(lake, monkeypatch):
    sink, release = lake.create(COLUMNS), threading.Event()
    impatient = lake.open(timeout=0.04)
    with monkeypatch.context() as patch:
        patch.setattr(SqlCatalog, "load_table", lambda *_: release.wait())
        with pytest.raises(ParticipantUnavailable, match="no response in"):
            impatient.progress()
    impatient.refresh_columns()
    lake.deliver(sink, {"id": 1})
    release.set()


def test_refresh_does_not_use_the_client_of_a_commit(lake, monkeypatch):
    sink, clients, load = lake.create(COLUMNS), [], SqlCatalog.load_table
    monkeypatch.setattr(SqlCatalog, "load_table", lambda c, n: clients.append(c) or load(c, n))
    sink.progress()
    sink.refresh_columns()
    assert clients[0] is not clients[-1]


def test_abandoned_call_keeps_its_client_until_it_ends():
    class Client(threading.Event):
        close = threading.Event.set

    connection, release = CatalogConnection(Client, str, "lake", 60), threading.Event()
    first = connection.call_catalog(lambda client: client)
    with pytest.raises(ParticipantUnavailable, match="no response in"):
        connection.call(release.wait, 0.01)
    second = connection.call_catalog(lambda client: client)
    connection.close()
    assert (first.is_set(), second.is_set()) == (False, True)
    release.set()
    assert first.wait(60)


def test_rollback_keeps_the_progress_and_rejects_a_zombie(lake):
    sink, zombie = lake.create(COLUMNS), lake.open()
    lake.deliver(sink, {"id": 1})
    first = lake.table.current_snapshot().snapshot_id
    lake.write(zombie, zombie.encode({"id": 2}).payload)
    lake.deliver(sink, {"id": 2})
    lake.table.manage_snapshots().rollback_to_snapshot(first).commit()
    with pytest.raises(ProgressMoved):
        zombie.commit()
    assert (lake.read_ids(), sink.progress()[0].offset) == ([1], 2)


def test_replaced_table_stops_the_delivery_but_fails_no_record(lake, intercept):
    def replace(send):
        lake.catalog.drop_table("shop.orders")
        lake.create(COLUMNS)
        return send()

    sink = lake.create(COLUMNS)
    intercept(replace)
    with pytest.raises(DataAtRisk, match="has replaced"):
        lake.deliver(sink, {"id": 1})
    with pytest.raises(ParticipantUnavailable, match="has replaced"):
        sink.refresh_columns()
    assert lake.read() == []


def test_manifests_are_merged_if_the_table_asks_for_it(lake):
    merge = {"commit.manifest-merge.enabled": "true", "commit.manifest.min-count-to-merge": "2"}
    sink = lake.create(COLUMNS, [("id", "identity")], merge)
    for each in range(3):
        lake.deliver(sink, {"id": each})
    sink.delete_bookkeeping()
    assert len(lake.table.current_snapshot().manifests(lake.table.io)) == 1
    assert (lake.read_ids(), sink.progress()) == ([0, 1, 2], {})


def test_many_snapshots_are_reported_once(lake, monkeypatch, caplog):
    monkeypatch.setattr("onceflow.sinks.iceberg.sink.SNAPSHOTS_MANY", 1)
    sink = lake.create(COLUMNS)
    for expected in (0, 1, 1):
        lake.deliver(sink, {"id": 1})
        assert sum("snapshots_many" in each for each in caplog.messages) == expected


def test_local_files_and_their_directories_are_synced(lake, tmp_path, monkeypatch):
    sink, synced = lake.create(COLUMNS, [("id", "identity")]), set()
    before = {*tmp_path.rglob("*")}
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.add(os.fstat(descriptor).st_ino))
    lake.deliver(sink, {"id": 1})
    added = {*tmp_path.rglob("*")} - before
    assert {each.suffix for each in added} == {"", ".parquet", ".avro", ".json"}
    assert {each.stat().st_ino for path in added for each in (path, path.parent)} <= synced


def test_missing_table_and_format_version_1_are_configuration_errors(lake):
    with pytest.raises(ConfigError, match=r"Cannot load the Iceberg table shop\.orders"):
        lake.open()
    with pytest.raises(ConfigError, match="format version 1"):
        lake.create(COLUMNS, properties={"format-version": "1"})


@pytest.mark.parametrize(
    "options",
    [
        {"table": "orders"},
        {"table": "shop."},
        {"table": ("shop", "orders")},
        {"catalog": 5},
        {"catalog": {5: "a"}},
        {"catalog": f"postgresql://user:{HUSH}@127.0.0.1/lake"},
        {"commit_interval": -1},
        {"commit_interval": "60s"},
        {"batch_bytes": 0},
        {"timeout": None},
        {"name": "Not a name"},
    ],
    ids=str,
)
def test_invalid_argument_is_rejected_at_once(options):
    with pytest.raises(ConfigError) as raised:
        Iceberg(**{"table": "shop.orders"} | options)
    assert "hush" not in str(raised.value)


def test_durations_may_be_timedeltas():
    sink = Iceberg("a.b", commit_interval=timedelta(0), batch_bytes=5, timeout=timedelta(minutes=2))
    assert sink.batch_policy == BatchPolicy(0, 5, 120)


@pytest.mark.parametrize(
    "secrets",
    [
        {"token": HUSH},
        {"credential": f"client:{HUSH}"},
        {"s3.secret-access-key": HUSH},
        {"adls.account-key": HUSH},
        {"header.Authorization": f"Bearer {HUSH}"},
        {"auth": {"basic": {"password": HUSH}}},
        {"s3.proxy-uri": "http://user:hush%2F7xq@127.0.0.1"},
    ],
    ids=lambda each: next(iter(each)),
)
def test_errors_do_not_show_credentials(lake, monkeypatch, secrets):
    def fail(*_):
        raise OSError(f"refused {HUSH} and {HUSH.replace('/', '%2F')}")

    monkeypatch.setattr(SqlCatalog, "load_table", fail)
    sink = Iceberg("shop.orders", catalog=lake.properties | secrets)
    with pytest.raises(OnceflowError, match="refused") as raised:
        sink.open(Scope.of("cluster", "app"))
    assert "hush" not in "".join([*traceback.format_exception(raised.value), repr(sink)])


def test_error_for_a_malformed_uri_shows_no_part_of_its_password(lake):
    lake.properties["uri"] = "sqlite://user:a@b:hush7xq/c@/db"
    with pytest.raises(ConfigError) as raised:
        lake.open()
    assert "hush" not in str(raised.value)
