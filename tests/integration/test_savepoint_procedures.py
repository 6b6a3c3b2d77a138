"""The manual's procedures with savepoints, through the command line and on real servers."""

from __future__ import annotations

import json
import os
import re
import shutil
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import duckdb
import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from harness.kafka.mirror_maker import run_mirror_maker
from harness.kafka.topics import committed_values
from harness.lake.servers import READER, REGION, run_object_store
from harness.waiting import until
from harness.workers.app_workers import READ_S, Program, Worker
from harness.workers.fork_server import run_script, script
from onceflow.kafka.partitioner import partition_for
from onceflow.localkafka import LocalKafka

pytestmark = [pytest.mark.kafka, pytest.mark.long]

DOCS = Path(__file__).parents[2] / "app/docs"
PARTITIONS, ACCOUNTS, SHOPS = 2, 20, 7
START_S = (int(time.time()) - 12 * 3600) // 60 * 60
DELIVERIES = ("two_phase", "outbox")

SOURCE = """
import os
import onceflow
from onceflow.sinks import PostgreSQL

VERSION = os.environ.get("VERSION", "first")
app = onceflow.App(APP, broker=BROKER, topic_partitions=2, http="off", web_enabled=False)
payments = app.topic(APP + "-in", key_type=str, value_serializer="json", idle_after=3600)
reports = app.topic(APP + "-reports", key_type=str, value_serializer="json")

async def report(key, cents):
    await reports.send(key=key[0], value=[VERSION, key[0], int(key[1][0]), cents])

balances = app.Table("balances", default=int)
sales = app.Table("sales", default=int, on_window_close=report).tumbling(60, grace=5)
COLUMNS = {"id": "int", "balance": "bigint", "version": "text", "call": "text"}
sinks = [
    PostgreSQL(DSN, table=f"{name}_{kind}", create_table=COLUMNS, **delivery, **key)
    for name, delivery in {"two_phase": {}, "outbox": {"delivery": "outbox"}}.items()
    for kind, key in {"appended": {}, "keyed": {"key": ["id"]}}.items()
]

def amount(payment):
    return payment["cents"] * (100 if VERSION == "bad" else 1)

@app.agent(payments, sink=sinks)
async def book(stream):
    async for event in stream.events():
        balances[event.key] += amount(event.value)
        row = event.value["id"], balances[event.key], VERSION, event.idempotency_key()
        yield dict(zip(COLUMNS, row))

@app.agent(app.group_by(payments, "shop", name="shop"), order="time")
async def sell(stream):
    async for shop, payment in stream.items():
        sales[shop] += amount(payment)
"""


class Payment(NamedTuple):
    id: int
    account: str
    shop: str
    cents: int
    partition: int

    @property
    def window(self):
        return self.shop, START_S + self.id // 60 * 60


def create_payment(number):
    """Return the payment of one second. New accounts keep appearing, and old ones stay in use."""
    account = f"a{number % ACCOUNTS if number % 9 else number}"
    partition = partition_for(account.encode(), PARTITIONS)
    return Payment(number, account, f"s{number % SHOPS}", 1 + number, partition)


def read_blocks(page, heading, language):
    section = (DOCS / page).read_text().split(f"# {heading}\n")[1].split("\n#")[0]
    return re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)


class CommandLineWorker(Worker):
    def command(self, program, environ):
        return [script("onceflow"), "worker", f"{program}:app"]


class Shop(Program):
    """The application on one cluster, with the payments that it was sent."""

    def __init__(self, directory, kafka, app_id, database):
        directory.mkdir()
        names = app_id, f"onceflow://{kafka.bootstrap}", database.dsn()
        source = f"APP, BROKER, DSN = {names!r}{SOURCE}"
        super().__init__(directory, source, bootstrap=kafka.bootstrap, app_id=app_id)
        self.sql, self.input, self.payments = database.sql, f"{app_id}-in", []
        self.admin = AdminClient({"bootstrap.servers": kafka.bootstrap, "log_level": 0})

    def create_input(self):
        self.admin.create_topics([NewTopic(self.input, PARTITIONS, 1)])[self.input].result()

    def expire_input(self, offsets):
        below = [TopicPartition(self.input, *each) for each in offsets.items()]
        for future in self.admin.delete_records(below).values():
            future.result()

    def pay(self, count):
        new = [create_payment(len(self.payments) + n) for n in range(count)]
        self.send(
            self.input,
            (
                (
                    each.account,
                    json.dumps(each._asdict()),
                    each.partition,
                    (START_S + each.id) * 1000,
                )
                for each in new
            ),
        )
        self.payments += new

    @contextmanager
    def keep_paying(self):
        stopping = threading.Event()

        def pay():
            while not stopping.wait(0.05):
                self.pay(3)

        with ThreadPoolExecutor(1) as thread:
            paying = thread.submit(pay)
            try:
                yield
            finally:
                stopping.set()
            paying.result()

    def deploy(self, *names, **environ):
        self.live, environ = [], {"ONCEFLOW_ON_STOP": "leave", **environ}
        for name in names:
            self.live.append(self._started(CommandLineWorker, name, environ))
            self.live[-1].wait_log("task_running")

    def wait_for_rows(self):
        def are_written():
            assert all(each.running for each in self.live)
            time.sleep(READ_S)
            counts = {self.sql(f"SELECT count(*) FROM {each}_keyed")[0][0] for each in DELIVERIES}
            return counts == {len(self.payments)}

        until(are_written, self.tails)

    def stop(self):
        for worker in self.live:
            assert worker.stop() == 0, worker.tail()

    def savepoint(self, action, location, *options, code=0, **environ):
        """Run a command as on an operator's machine, which has none of the workers' stores."""
        app = [] if action == "show" else ["program:app"]
        done = run_script(
            [script("onceflow"), "savepoint", action, *app, str(location), *options],
            env={**os.environ, "APP_DATADIR": str(self.directory / "operator"), **environ},
            cwd=self.directory,
        )
        output = done.stdout + done.stderr
        print(f"$ savepoint {action} {' '.join(options)}\n{output}")
        assert done.returncode == code
        assert "Traceback" not in output
        return output

    def list_processed(self, offsets):
        """Return the payments below an offset in each partition."""
        return {
            payment
            for number, offset in offsets.items()
            for payment in [each for each in self.payments if each.partition == number][:offset]
        }

    def read_reports(self, suffix=""):
        values = committed_values(self.bootstrap, f"{self.app_id}-reports{suffix}", PARTITIONS)
        return [tuple(json.loads(each)) for each in values]

    def finish(self, processed, earlier_reports, suffix=""):
        """Run the restored application to the end, and compare all of its output with the input."""
        worker = self.run("a", VERSION="restored", OPTIONS=suffix and f"--into {suffix}")
        assert worker.wait() == 0, worker.tail()
        balances, windows, rows = Counter(), Counter(), {}
        for each in self.payments:
            balances[each.account] += each.cents
            windows[each.window] += each.cents
            rows[each] = each.id, balances[each.account]
        repeated = [row for payment, row in rows.items() if payment not in processed]
        assert 0 < len(repeated) < len(rows)
        for delivery in DELIVERIES:
            select = f"SELECT id, balance FROM {delivery}"
            appended = f"{select}_appended{suffix} WHERE version = 'restored' ORDER BY id"
            assert self.sql(appended) == repeated
            keyed = self.sql(f"{select}_keyed{suffix} ORDER BY id")
            assert keyed == (repeated if suffix else [*rows.values()])
            table = f"SELECT 1 FROM {delivery}_appended{suffix}"
            assert not self.sql(f"{table} GROUP BY id, version HAVING count(*) > 1")
            assert not self.sql(f"{table} GROUP BY call HAVING count(DISTINCT id) > 1")
        first = {each[1:] for each in earlier_reports if each[0] == "first"}
        restored = [each[1:] for each in self.read_reports(suffix) if each[0] == "restored"]
        assert len(restored) == len({*restored})
        assert {each[:2] for each in restored} >= {each.window for each in rows.keys() - processed}
        assert first | {*restored} == {(*key, cents) for key, cents in windows.items()}


@pytest.fixture
def make_shop(tmp_path, unique, postgres_place):
    app_id = unique("shop")
    with ExitStack() as stack:

        def make(name, cluster):
            shop = Shop(tmp_path / name, cluster, app_id, postgres_place)
            stack.callback(shop.stop_all)
            return shop

        yield make


def create_under_load(shop, location):
    """Create a savepoint while two workers run, and return its offset in each input partition."""
    shop.pay(200)
    shop.deploy("a", "b")
    shop.wait_for_rows()
    with shop.keep_paying():
        shop.savepoint("create", location, "--max-pause", "30")
    inputs = json.loads((location / "manifest.json").read_text())["inputs"]
    return {each["partition"]: each["offset"] for each in inputs if each["topic"] == shop.input}


def test_a_rollback_after_a_bad_deployment(make_shop, kafka, tmp_path, monkeypatch):
    shop, monday = make_shop("shop", kafka), tmp_path / "monday"
    shop.create_input()
    offsets = create_under_load(shop, monday)
    processed, balances = shop.list_processed(offsets), Counter()
    for each in processed:
        balances[each.account] += each.cents
    monkeypatch.chdir(tmp_path)
    [query] = read_blocks("savepoints.md", "Query the files", "sql")
    assert sorted(duckdb.sql(query).fetchall()) == sorted(balances.items())

    shop.stop()
    shop.deploy("a", "b", VERSION="bad")
    shop.pay(200)
    shop.wait_for_rows()
    until(lambda: any(each[0] == "bad" for each in shop.read_reports()), shop.tails)
    shop.savepoint("restore", monday, "--execute", code=4)
    shop.stop()
    shop.expire_input(offsets)
    dry_run = shop.savepoint("restore", monday, code=4)
    for output in (
        f"{shop.app_id}-reports",
        "two_phase_appended",
        "outbox_appended",
        "--accept repeated_rows",
    ):
        assert output in dry_run
    shop.savepoint("restore", monday, "--execute", "--accept", "repeated_rows")
    shop.pay(100)
    shop.finish(processed, shop.read_reports())


def test_a_restore_replaces_a_deleted_changelog(make_shop, kafka, tmp_path):
    shop, monday = make_shop("shop", kafka), tmp_path / "monday"
    shop.create_input()
    processed = shop.list_processed(create_under_load(shop, monday))
    shop.pay(100)
    shop.wait_for_rows()
    shop.stop()
    changelog = f"{shop.app_id}-balances-changelog"
    shop.admin.delete_topics([changelog])[changelog].result()
    until(lambda: changelog not in shop.admin.list_topics().topics)
    shop.savepoint("create", tmp_path / "tuesday", code=4)
    assert "empty data directories" in shop.savepoint(
        "restore", monday, "--execute", "--accept", "repeated_rows"
    )
    shutil.rmtree(shop.directory / "a")
    shop.finish(processed, shop.read_reports())


def test_a_staging_copy_from_an_object_store(make_shop, kafka):
    shop = make_shop("shop", kafka)
    shop.create_input()
    shop.pay(200)
    shop.deploy("a")
    shop.wait_for_rows()
    processed, reader = {*shop.payments}, {"AWS_ACCESS_KEY_ID": READER}
    with run_object_store() as lake:
        server = f"endpoint_override=127.0.0.1:{lake.s3.port}&scheme=http&region={REGION}"
        monday = f"s3://lake/shop/monday?{server}"
        shop.savepoint("create", monday, code=3, **reader)
        shop.savepoint("show", monday, code=2)
        shop.savepoint("create", monday, "--max-pause", "30")
        shop.pay(100)
        shop.wait_for_rows()
        shop.savepoint("create", monday, code=2)
        assert "balances" in shop.savepoint("show", monday, **reader)
        shop.savepoint("restore", monday, "--into", "_staging", "--execute", **reader)
    shop.pay(100)
    shop.wait_for_rows()
    shop.stop()
    shop.finish(processed, shop.read_reports(), "_staging")


def test_the_unplanned_loss_of_a_mirrored_cluster(make_shop, tmp_path):
    section = "disaster-recovery.md", "A lost Kafka cluster"
    [properties], [list_rollbacks] = (read_blocks(*section, each) for each in ("properties", "sql"))
    monday, too_new, expired = tmp_path / "monday", tmp_path / "tuesday", 50
    with LocalKafka() as lost, LocalKafka() as spare:
        old, new = make_shop("old", lost), make_shop("new", spare)
        old.create_input()
        # The mirror never sees these records, so its offsets are lower.
        old.send(old.input, [(None, b"", n, None) for n in range(PARTITIONS)] * expired)
        old.expire_input(dict.fromkeys(range(PARTITIONS), expired))
        names = {"old:9092": old.bootstrap, "new:9092": new.bootstrap, "payments": old.input}
        with run_mirror_maker(re.sub("|".join(names), lambda at: names[at[0]], properties)):
            offsets = create_under_load(old, monday)
            old.pay(100)
            new.wait_values(new.input, len(old.payments), PARTITIONS)
        new.payments = [*old.payments]
        old.pay(30)
        old.wait_for_rows()
        old.stop()
        old.savepoint("create", too_new)
        reports = old.read_reports()
        old.deploy("a", ONCEFLOW_CRASH_POINT="before_finish")
        old.pay(10)
        old.live[0].wait_killed()
        lost.kill()

        scope = re.search(r'participants_opened.*"scope":"(\w+)"', old.live[0].log())[1]
        rollbacks = new.sql(list_rollbacks.replace("SCOPE", scope))
        assert rollbacks
        for (statement,) in rollbacks:
            new.sql(statement)
        new.savepoint("restore", too_new, "--execute", code=4)
        new.savepoint("restore", monday, "--execute", "--accept", "repeated_rows")
        new.pay(140)  # The producers repeat the 40 payments that the mirror has missed.
        new.finish(new.list_processed({n: at - expired for n, at in offsets.items()}), reports)
