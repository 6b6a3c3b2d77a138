"""An audit of a small application finds the faults that the demo injects, and nothing else."""

from __future__ import annotations

import json
import time

import pytest

from harness.commands.operated_app import AppWithWorkers, apps_in_folder
from harness.waiting import until
from harness.workers.fork_server import run_script, script
from onceflow.decisions.replay_checkpoints import decode_checkpoint
from onceflow.demo import fault_injection
from onceflow.demo.topic_and_table_names import PARTITIONS
from onceflow.kafka.partitioner import partition_for
from onceflow.operate.rescale import row_migration

pytestmark = [pytest.mark.kafka, pytest.mark.long]

SOURCE = """
    import faust
    from onceflow.demo.fault_injection import InjectedFault, inject_record_fault_into_agent

    class Order(faust.Record, include_metadata=False):
        id: int
        customer: str

    orders = app.Table("orders", default=int)
    out = app.topic(app.conf.id + "-out", value_serializer="json", partitions=1)

    @app.agent(app.topic(app.conf.id + "-in", key_type=str, value_type=Order))
    async def add(stream):
        async for order in stream:
            orders[order.customer] += 1
            await out.send(value=order.id)
            yield order.id  # the demo breaks agents that yield

    if "BREAK" in os.environ:
        inject_record_fault_into_agent(add, InjectedFault(os.environ["BREAK"]))
"""
CUSTOMERS = [f"customer-{number}" for number in range(80)]
AFFECTED = 1000
"""The id of an order that a broken agent drops or doubles."""


class Shop(AppWithWorkers):
    """An application with a past."""

    def __init__(self, folder, kafka, app_id, source):
        super().__init__(folder, kafka, app_id, source, PARTITIONS)
        self.source = self.topic(f"{app_id}-in", PARTITIONS)
        self.sent = 0

    def start(self, **environ):
        return self.program.start("one", ONCEFLOW_STATE_HISTORY="1h", **environ)

    def order(self, customers, number=1):
        """Send an order of each customer."""
        rows = [
            (each.encode(), json.dumps({"id": number, "customer": each}).encode(), None, None)
            for each in customers
        ]
        self.program.send(self.source, rows)
        self.sent += len(rows)

    def wait_processed(self, dropped=0):
        self.program.wait_values(f"{self.app_id}-out", self.sent - dropped)

    def wait_noted(self):
        """Let another one order, until the worker has noted that all before it is processed."""
        wanted = self.sent

        def is_noted():
            self.order(CUSTOMERS[1:2])
            time.sleep(1)
            notes = [e for e in self.program.read(f"{self.app_id}-onceflow-moments") if not e[1]]
            return notes and sum(decode_checkpoint(notes[-1][2]).offsets.values()) >= wanted

        until(is_noted, self.program.tails)

    def audit(self):
        """Run the command beside the worker; the rows that it names, and what they have."""
        command = [script("onceflow"), "audit", f"{self.module}:app", "-o", "json"]
        metrics = self.datadir.with_name("audited.prom")
        command += ["--metrics", str(metrics)]
        done = run_script(command)
        assert done.returncode in {0, 1}, done.stderr
        found = json.loads(done.stdout)
        assert (done.returncode, found["unsteady"]) == (bool(found["differences"]), [])
        assert found["rows"]["orders"] >= len(CUSTOMERS) - 1
        shown = f'onceflow_audit_differences{{app="{self.app_id}"}} {len(found["differences"])}.0'
        assert shown in metrics.read_text()
        return {row["key"]: (row["stored"], row["replayed"]) for row in found["differences"]}


@pytest.fixture(scope="module")
def new_shop(tmp_path_factory, kafka):
    """Makes an application, and stops it in the end."""
    folder = tmp_path_factory.mktemp("shops")
    with apps_in_folder(folder) as apps:

        def make(name, source=SOURCE):
            apps.append(Shop(folder, kafka, f"audited-{name}-{time.time_ns()}", source))
            return apps[-1]

        yield make


FAULTS = {"drop": (1, 2), "double": (3, 2), "stale": (1, 2), "none": None}
"""What the table has of a customer, and what the records make of it."""


@pytest.fixture(scope="module")
def shops(new_shop):
    """Running applications with a fault in the second order of the first customer."""
    found = {fault: new_shop(fault) for fault in FAULTS}
    for fault, shop in found.items():
        shop.start(**({"BREAK": fault} if fault in {"drop", "double"} else {}))
    for fault, shop in found.items():
        shop.order(CUSTOMERS)
        shop.wait_processed()
        shop.order(CUSTOMERS[:1], AFFECTED)
        shop.order(CUSTOMERS[1:])
        shop.wait_processed(int(fault == "drop"))
        if fault == "stale":
            changelog = f"{shop.app_id}-orders-changelog"
            rows = shop.program.read(changelog, PARTITIONS)
            number, key, value = next(row for row in rows if CUSTOMERS[0].encode() in row[1])
            shop.program.send(changelog, [(key, value, number, None)])
        shop.order(CUSTOMERS[1:])
    for shop in found.values():
        shop.wait_noted()
    return found


@pytest.mark.parametrize("fault", FAULTS)
def test_an_audit_finds_a_fault_of_a_running_application(shops, fault):
    expected = {CUSTOMERS[0]: FAULTS[fault]} if FAULTS[fault] else {}
    assert shops[fault].audit() == expected


def test_an_audit_finds_rows_that_a_rescale_has_misplaced(new_shop, monkeypatch):
    sound, broken = shops = new_shop("rescaled"), new_shop("misplaced")
    count = 3 * PARTITIONS
    for shop in shops:
        worker = shop.start()
        shop.order(CUSTOMERS)
        shop.wait_processed()
        assert worker.stop() == 0
        if shop is broken:
            monkeypatch.setattr(row_migration, "partitions_for", row_migration.partitions_for)
            fault_injection.misplace()
        grown = f"{shop.source}={count}"
        shop.build_document("rescale", "APP", grown, "--producers-stopped", "--execute")
        shop.start()
        shop.order(CUSTOMERS)
        shop.wait_processed()
        shop.order(CUSTOMERS[1:])
    for shop in shops:
        shop.wait_noted()
    assert sound.audit() == {}
    wrong = {
        each for each in CUSTOMERS[1:] if partition_for(each.encode(), count) >= 2 * PARTITIONS
    }
    assert broken.audit().keys() == wrong


IN_KEY_ORDER = """
    import asyncio

    orders = app.Table("orders", default=int)
    latest = app.Table("latest", per_partition=True)
    source = app.topic(app.conf.id + "-in", key_type=str, value_serializer="json")
    out = app.topic(app.conf.id + "-out", value_serializer="json", partitions=1)
    overtaken = asyncio.Event()

    @app.agent(source, name="add", concurrency=4, in_order="key", call_timeout_s=600)
    async def add(stream):
        async for customer, order in stream.items():
            if order["id"] == 0:
                await asyncio.Event().wait()
            if order["id"] < 0 and not app.is_shadow:
                raise ValueError(order)
            orders[customer] += 1 + (order["id"] == 1000 and not app.is_shadow)
            await out.send(value=order["id"])

    @app.agent(source, concurrency=4, in_order="key", call_timeout_s=600)
    async def note(stream):
        async for order in stream:
            if order["id"] == 0 and not app.is_shadow:
                await overtaken.wait()
            if order["id"] in (0, 1000):
                latest["id"] = order["id"]
            if order["id"] == 2:
                overtaken.set()
"""


def test_an_audit_includes_the_records_that_overtook_an_unfinished_one(new_shop):
    shop = new_shop("overtaken", IN_KEY_ORDER)
    stuck, doubled, failed, *others = [
        each for each in CUSTOMERS if partition_for(each.encode(), PARTITIONS) == 0
    ]
    shop.start(ONCEFLOW_DRAIN_TIMEOUT_S="1")
    shop.order(CUSTOMERS)
    shop.wait_processed()
    shop.order([stuck], 0)
    shop.order([doubled], AFFECTED)
    shop.order([failed], -1)
    shop.order(CUSTOMERS)
    shop.wait_processed(dropped=3)
    shop.order([doubled], 2)
    shop.wait_processed(dropped=3)
    processed_ms = time.time() * 1000

    def is_noted():
        shop.order(others)
        time.sleep(1)
        notes = [e for e in shop.program.read(f"{shop.app_id}-onceflow-moments") if not e[1]]
        return notes and decode_checkpoint(notes[-1][2]).at_ms > processed_ms

    until(is_noted, shop.program.tails)
    done = run_script([script("onceflow"), "audit", f"{shop.module}:app", "-o", "json"])
    assert done.returncode == 1, (done.stdout, done.stderr)
    found = json.loads(done.stdout)
    differences = [(row["key"], row["stored"], row["replayed"]) for row in found["differences"]]
    assert (differences, found["unsteady"]) == ([(doubled, 5, 4)], ["latest"])


LOOKUP = """
    prices = app.Table("prices").follow(app.topic(app.conf.id + "-prices", key_type=str))
    orders = app.Table("orders", default=int)
    out = app.topic(app.conf.id + "-out", value_serializer="json", partitions=1)

    @app.agent(app.topic(app.conf.id + "-in", key_type=str))
    async def add(stream):
        async for customer, _ in stream.items():
            orders[customer] += prices.get(customer, 0)
            await out.send(value=orders[customer])
"""


def test_an_audit_of_a_first_start_gives_keys_the_same_first_values(new_shop):
    shop = new_shop("first-values", LOOKUP)
    prices = shop.topic(f"{shop.app_id}-prices", PARTITIONS)
    shop.order(CUSTOMERS)
    for price in (b"3", b"5"):
        shop.program.send(prices, [(each.encode(), price, None, None) for each in CUSTOMERS])
    shop.start()
    shop.wait_processed()
    assert {row[2] for row in shop.program.read(f"{shop.app_id}-out")} == {b"3"}
    shop.wait_noted()
    assert shop.audit() == {}
