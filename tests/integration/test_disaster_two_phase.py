"""The guide's procedures for a two-phase sink that has lost rows, on real servers."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from harness.sinks.loss_reports import affected_offsets
from harness.waiting import until
from harness.workers.app_workers import Program, Worker, script

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(600)]

GUIDE = Path(__file__).parents[2] / "app/docs/disaster-recovery.md"
WORKER = "onceflow worker shop:app"

HEAD = """
import onceflow
from onceflow.sinks import PostgreSQL

app = onceflow.App(APP, broker=BROKER, topic_partitions=1, http="off")
payments = app.topic(TOPIC, value_serializer="json")
"""
WITH_TABLE_AND_OUTPUT = """
totals = app.Table("totals", default=int)
out = app.topic(TOPIC + "-out", value_serializer="json")

@app.agent(payments, sink=[PostgreSQL(DSN, table="payments", name="pg_payments")])
async def book(stream):
    async for number in stream:
        totals["all"] += number
        await out.send(value=totals["all"])
        yield {"id": number, "total": totals["all"]}
"""
WITH_KEY = """
@app.agent(payments, sink=[PostgreSQL(DSN, table="payments", key=["id"])])
async def book(stream):
    async for number in stream:
        yield {"id": number % 15, "total": number}
"""


def read_steps(heading):
    """Return the statements and commands in a section of the guide."""
    section = GUIDE.read_text().split(f"### {heading}\n")[1].split("\n#")[0]
    blocks = re.findall(r"```(?:sql|console)\n(.*?)```", section, re.DOTALL)
    return [each.strip().removeprefix("$ ") for each in blocks]


class GuideCommand(Worker):
    def command(self, program, environ):
        name, *words = environ["WORDS"].replace("shop:app", f"{program}:app").split()
        return [script(name), *words]


class Shop(Program):
    """An application that writes one row for each number in its input."""

    def __init__(self, directory, kafka, name, database, body):
        self.topic, self.database = f"payments-{name}", database
        names = name, f"onceflow://{kafka.bootstrap}", self.topic, database.dsn()
        source = f"APP, BROKER, TOPIC, DSN = {names!r}{HEAD}{body}"
        super().__init__(directory, source, bootstrap=kafka.bootstrap, app_id=name)

    def execute(self, command, name="worker"):
        return self._started(GuideCommand, name, {"WORDS": command})

    def start_worker(self):
        worker = self.execute(WORKER)
        worker.wait_log("partitions_assigned")
        return worker

    def pay(self, numbers):
        self.send(self.topic, [(b"all", b"%d" % each, 0, None) for each in numbers])

    def rows(self):
        return self.database.sql("SELECT id, total FROM payments ORDER BY id")

    def wait_for(self, row):
        until(lambda: row in self.rows(), self.tails)

    def read_error(self, worker):
        assert worker.wait() == 4, worker.tail()
        return re.search(r"Committed rows are missing.*?docs disaster-recovery", worker.log())[0]


@pytest.fixture
def shop_of(tmp_path, kafka, unique):
    made = []

    def make(database, body):
        made.append(Shop(tmp_path, kafka, unique("shop"), database, body))
        return made[-1]

    yield make
    for each in made:
        each.stop_all()


def test_failover_with_two_phase_commit(shop_of, replicated_postgres):
    create, recompute, store_markers, add_rows = read_steps("Failover with two-phase commit")
    database, expected = replicated_postgres, [(n, sum(range(n + 1))) for n in range(30)]
    database.sql("CREATE TABLE payments (id int, total int)")
    shop = shop_of(database, WITH_TABLE_AND_OUTPUT)
    worker = shop.start_worker()
    shop.pay(range(10))
    shop.wait_for(expected[9])
    database.fall_behind()
    shop.pay(range(10, 20))
    shop.wait_for(expected[19])
    assert worker.stop() == 0
    worker = shop.start_worker()
    until(lambda: len(database.sql("SELECT 1 FROM onceflow_markers")) > 1, shop.tails)
    database.fail_over()
    assert affected_offsets(shop.read_error(worker)) == {(shop.topic, 0): range(10, 20)}
    shop.pay(range(20, 30))

    error = shop.read_error(shop.execute(WORKER))
    assert affected_offsets(error) == {(shop.topic, 0): range(10, 20)}
    assert shop.rows() == expected[:10]
    database.sql(create)
    assert shop.execute(recompute, "repair").wait() == 0, shop.tails()
    markers = re.search(r"Expected marker rows: (.*?)\.", error)[1]
    database.sql(re.sub(r"VALUES .*", f"VALUES {markers}", store_markers))
    worker = shop.start_worker()
    shop.wait_for(expected[29])
    database.sql(add_rows)

    assert worker.stop() == 0
    assert shop.rows() == expected
    sent = [json.loads(value) for *_, value in shop.read(f"{shop.topic}-out")]
    assert sent == [total for _, total in expected]


def test_restore_with_two_phase_commit(shop_of, private_postgres):
    [reset] = read_steps("Restore with two-phase commit")
    private_postgres.sql("CREATE TABLE payments (id int PRIMARY KEY, total int)")
    shop = shop_of(private_postgres, WITH_KEY)
    worker = shop.start_worker()
    shop.pay(range(10))
    shop.wait_for((9, 9))
    private_postgres.back_up()
    shop.pay(range(10, 20))
    shop.wait_for((4, 19))
    assert worker.stop() == 0
    assert shop.execute(f"{WORKER} --until-end").wait() == 0, shop.tails()
    private_postgres.restore()

    error = shop.read_error(shop.execute(WORKER))
    assert affected_offsets(error) == {(shop.topic, 0): range(10, 20)}

    def is_loss_kept():
        command = shop.execute("onceflow reset shop:app --keep-tables --to kept --execute")
        assert command.wait() == 4, command.tail()
        return f"{shop.topic}[0] from 10" in command.log()

    until(is_loss_kept, shop.tails)
    assert shop.execute(reset.replace("payments:", f"{shop.topic}:")).wait() == 0, shop.tails()
    worker = shop.start_worker()
    shop.wait_for((4, 19))
    assert worker.stop() == 0
    assert shop.rows() == sorted({n % 15: n for n in range(20)}.items())


def test_a_loss_from_before_a_reset(shop_of, private_postgres):
    store_markers = read_steps("Failover with two-phase commit")[2]
    private_postgres.sql("CREATE TABLE payments (id int PRIMARY KEY, total int)")
    private_postgres.back_up()
    shop = shop_of(private_postgres, WITH_KEY)
    worker = shop.start_worker()
    shop.pay([1])
    shop.wait_for((1, 1))
    assert worker.stop() == 0
    reset = "onceflow reset shop:app --keep-tables --to latest --execute"
    assert shop.execute(reset).wait() == 0, shop.tails()
    worker = shop.start_worker()
    worker.wait_log("task_running")
    assert worker.stop() == 0
    private_postgres.restore()

    worker = shop.execute(WORKER)
    assert worker.wait() == 4, worker.tail()
    row = re.search(r"Expected baseline row: (.*?)\.", worker.log())[1]
    private_postgres.sql(re.sub(r"VALUES .*", f"VALUES {row}", store_markers))
    worker = shop.start_worker()
    shop.pay([2])
    shop.wait_for((2, 2))
    assert worker.stop() == 0
