"""The Iceberg sink in a worker and in ``onceflow check``, on a real Kafka."""

from __future__ import annotations

import json
import re
from urllib.request import urlopen

import pyarrow as pa
import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import OffsetSpec
from pyiceberg.catalog import load_catalog
from pyiceberg.types import StringType

from harness.commands.operated_app import AppWithWorkers, apps_in_folder
from harness.waiting import until
from onceflow.localkafka.cluster_config import find_free_ports

pytestmark = pytest.mark.kafka

CREDENTIAL = "wJalrXUtnFEMI"
"""It is also the name of the warehouse's directory, so that errors quote it."""

PAIR = [{"id": 1}, {"id": 2}]

BODY = """
from onceflow.sinks import Iceberg

interval_s = int(os.environ.get("INTERVAL_S", "0"))
lake = Iceberg("shop.orders", catalog={properties!r}, commit_interval=interval_s, name="lake")

@app.agent(app.topic(app.conf.id + "-in", value_serializer="json"), sink=[lake], name="store")
async def store(stream):
    async for order in stream:
        for each in order["yields"] if "yields" in order else [order]:
            yield each
"""


class Shop(AppWithWorkers):
    def __init__(self, folder, kafka, app_id, catalog):
        super().__init__(folder, kafka, app_id, BODY.format(properties=catalog.properties), 1)
        catalog.create_namespace("shop")
        self.table = catalog.create_table("shop.orders", pa.schema({"id": pa.int64()}))
        self.source = self.topic(f"{app_id}-in")

    def send_rows(self, *rows):
        self.send(self.source, [(None, json.dumps(each).encode(), 0, None) for each in rows])

    def wait_for_rows(self, worker, count):
        def are_there():
            assert worker.running
            snapshot = self.table.refresh().current_snapshot()
            return snapshot and int(snapshot.summary["total-records"] or 0) >= count

        until(are_there, worker.tail)
        return self.table.scan().to_arrow().sort_by("id").to_pylist()

    def add_note_column(self):
        with self.table.update_schema() as update:
            update.add_column("note", StringType())

    def require_note(self, *, required):
        with self.table.refresh().update_schema(allow_incompatible_changes=True) as update:
            update.update_column("note", required=required)

    def check(self):
        """Return the exit code of ``onceflow check``, and its finding about the sink."""
        options = "--sinks", "--no-probe", "--timeout", "600", "-o", "json"
        code, out, err = self.run("check", "APP", *options)
        assert CREDENTIAL not in out + err
        [finding] = [each for each in json.loads(out)["findings"] if each["check"] == "sinks"]
        return code, str(finding)


@pytest.fixture
def shop(kafka, unique, tmp_path):
    (tmp_path / "catalog").mkdir()
    properties = {
        "uri": f"sqlite:///{tmp_path}/catalog/tables.db",
        "warehouse": f"file://{tmp_path}/{CREDENTIAL}",
        "s3.secret-access-key": CREDENTIAL,
    }
    with load_catalog(**properties) as catalog, apps_in_folder(tmp_path) as apps:
        apps.append(Shop(tmp_path, kafka, unique("shop"), catalog))
        yield apps[0]


def test_a_worker_rejects_a_misfit_follows_the_schema_and_hides_credentials(shop, tmp_path):
    address = f"127.0.0.1:{find_free_ports(1)[0]}"
    shop.send_rows({"id": 1}, {"id": 2.5}, {"id": 3})
    worker = shop.program.start("one", ONCEFLOW_HTTP=address)
    assert shop.wait_for_rows(worker, 2) == [{"id": 1}, {"id": 3}]

    shop.add_note_column()
    shop.send_rows({"id": 4, "note": "new"})
    assert shop.wait_for_rows(worker, 3)[2:] == [{"id": 4, "note": "new"}]
    assert shop.program.read(f"{shop.app_id}-dead-letter") == [(0, None, b'{"id": 2.5}')]
    letters = str(shop.build_document("dlq", "list", "APP")).replace("\\", "")
    assert "column 'id'" in letters
    assert "its fraction would be lost" in letters

    (tmp_path / CREDENTIAL).rename(tmp_path / "away")
    shop.send_rows({"id": 5})
    worker.wait_log("participant_unavailable.*/shop/orders/metadata")
    for page in ("", "status.json", "metrics"):
        with urlopen(f"http://{address}/{page}") as response:
            assert CREDENTIAL not in response.read().decode()
    assert CREDENTIAL not in worker.log()


@pytest.mark.long
def test_a_row_that_does_not_fit_the_cached_schema_waits_during_an_outage(shop, tmp_path):
    shop.send_rows({"id": 1})
    worker = shop.program.start("one")
    shop.wait_for_rows(worker, 1)
    away = (tmp_path / CREDENTIAL).rename(tmp_path / "away")
    shop.send_rows({"id": 2, "note": "new"})
    worker.wait_log("Its record waits")
    worker.freeze()
    away.rename(tmp_path / CREDENTIAL)
    shop.add_note_column()
    worker.thaw()
    assert shop.wait_for_rows(worker, 2)[1:] == [{"id": 2, "note": "new"}]


@pytest.mark.long
@pytest.mark.parametrize("is_fixed", [False, True])
def test_skipping_a_message_discards_valid_rows_only_on_request(shop, is_fixed):
    shop.add_note_column()
    kept = [{"id": n, "note": "kept"} for n in (0, 2)]
    shop.send_rows(first := {"id": -1, "note": "earlier"})
    worker = shop.program.start("one", INTERVAL_S="3600", ONCEFLOW_ON_STOP="leave")
    shop.program.wait_values(f"{shop.app_id}-lake-outbox", 1)
    shop.send_rows({"yields": [kept[0], {"id": 1}, kept[1]]})  # They are merged.
    shop.program.wait_values(f"{shop.app_id}-lake-outbox", 2)
    until(lambda: shop.table.refresh().current_snapshot())
    shop.require_note(required=True)
    worker.stop()

    worker = shop.program.start("one", ONCEFLOW_ON_STOP="leave")
    assert worker.wait() == 1, worker.tail()
    offset = re.search(r"note.* is required.*-outbox\[0\] at offset (\d+)", worker.log())[1]
    _, shown, _ = shop.run("outbox", "read", "APP", "--partition", "0", "--offset", offset)
    assert '{"id":1}' in shown
    group = shop.app_id  # The failed worker remains a member until its session times out.
    until(lambda: not shop.admin.describe_consumer_groups([group])[group].result().members)
    skip = "outbox", "resume", "APP", f"--offset=0={int(offset) + 1}"
    if is_fixed:
        shop.require_note(required=False)
        code, _, err = shop.run(*skip, "--execute")
        assert (code, "All its rows fit" in err) == (4, True), err
        assert shop.run(*skip, "--execute", "--discard-valid")[0] == 0
        kept.clear()
    else:
        for options, printed in [((), 1), (["--execute"], 1), (["--execute"], 0)]:
            code, out, err = shop.run(*skip, *options)
            assert (code, out.count('[{"id":1}]'), "kept" in out) == (0, printed, False), err
    shop.send_rows(last := {"id": 3, "note": "later"})
    assert shop.wait_for_rows(shop.program.start("one"), len(kept) + 2) == [first, *kept, last]


@pytest.mark.long
@pytest.mark.parametrize(
    ("values", "messages", "warns"),
    [
        ([PAIR], 1, False),
        ([{"yields": PAIR}] * 2, 2, True),
    ],
    ids=["one list", "a range of merged messages"],
)
def test_valid_messages_can_be_skipped(shop, values, messages, warns):
    shop.send_rows({"id": 0})
    worker = shop.program.start("one", INTERVAL_S="3600")
    for count, value in enumerate(values, 1):
        shop.program.wait_values(f"{shop.app_id}-lake-outbox", count)
        shop.send_rows(value)
    shop.program.wait_values(f"{shop.app_id}-lake-outbox", 1 + messages)
    until(lambda: shop.table.refresh().current_snapshot())
    worker.kill()
    group, outbox = shop.app_id, TopicPartition(f"{shop.app_id}-lake-outbox", 0)
    until(lambda: not shop.admin.describe_consumer_groups([group])[group].result().members)
    end = shop.admin.list_offsets({outbox: OffsetSpec.latest()})[outbox].result().offset
    code, out, err = shop.run("outbox", "resume", "APP", f"--offset=0={end}", "--execute")
    assert (code, "including valid rows" in out) == (0, warns), err
    shop.send_rows(last := {"id": 3})
    assert shop.wait_for_rows(shop.program.start("one"), 1) == [last]


def test_check_verifies_the_catalog_the_table_and_write_access(shop, tmp_path):
    def expect(wanted_code, text):
        code, finding = shop.check()
        assert text in finding
        assert code == wanted_code

    version, data = shop.table.metadata_location, tmp_path / CREDENTIAL / "shop/orders/data"
    expect(0, "the table is writable")
    assert shop.table.refresh().metadata_location == version
    data.rmdir()
    data.touch()
    expect(1, "Cannot write to the Iceberg table shop.orders")
    shop.table.catalog.drop_table("shop.orders")
    expect(1, "Cannot load the Iceberg table shop.orders")
    (tmp_path / "catalog").rename(tmp_path / "away")
    expect(1, "Cannot connect to the catalog")


@pytest.mark.long
@pytest.mark.parametrize(("to", "ids"), [("lost", [1, 2, 3]), ("current", [1, 3])])
def test_a_rollback_stops_the_worker_until_the_advised_resume(shop, to, ids):
    worker = shop.program.start("one", ONCEFLOW_ON_STOP="leave")
    shop.send_rows({"id": 1})
    shop.wait_for_rows(worker, 1)
    first = shop.table.current_snapshot().snapshot_id
    shop.send_rows({"id": 2})
    shop.wait_for_rows(worker, 2)
    shop.table.manage_snapshots().rollback_to_snapshot(first).commit()
    shop.send_rows({"id": 3})
    assert worker.wait() == 4, worker.tail()
    assert f"--to {to} --execute" in worker.log()
    code, finding = shop.check()
    assert (code, f"--to {to} --execute" in finding) == (1, True)
    group = shop.app_id
    until(lambda: not shop.admin.describe_consumer_groups([group])[group].result().members)
    code, _, err = shop.run("outbox", "resume", "APP", "--to", to, "--execute")
    assert code == 0, err
    worker = shop.program.start("one")
    assert [row["id"] for row in shop.wait_for_rows(worker, len(ids))] == ids
