"""Kafka deletes a partition's last transaction markers. Only a lost record may cause code 4."""

from __future__ import annotations

from functools import partial

from onceflow.ids import Partition
from onceflow.simulation.kafka.partition_log import Record
from onceflow.simulation.sinks import SimulatedDatabase
from simulation.advice.restores import relay
from simulation.advice.shop import CHANGELOG, balances, follows, topic
from simulation.advice.topics import expect_rows, with_outbox

OUTBOX = "shop-db-outbox"


def _list_logs(shop, name):
    return shop.kafka._broker.topics[name].logs


def _expire(shop, *names):
    """Delete all offsets of these topics, as retention does in a quiet partition."""
    for name in names:
        for number, log in enumerate(_list_logs(shop, name)):
            shop.kafka.delete_records(Partition(name, number), log.high_watermark)


def _abort_a_record(shop, name):
    for log in _list_logs(shop, name):
        log.append([Record(b"card0", b"1", 0, None)], 999)
        log.append_control_record(999, is_commit=False)


def _expire_after(shop, declare, end):
    """Run a program, end its worker in a quiet moment, and empty all topics that it has read."""
    shop.kafka.has_transactional_input = True
    shop.deploy(declare)
    shop.start()
    shop.expect_exact()
    read = {each.topic for each in shop.kafka.committed("shop")} | {OUTBOX}
    names = sorted(each for each in read & shop.kafka.topics().keys() if "leader" not in each)
    if end == "kill":
        for name in names:
            _abort_a_record(shop, name)
        shop.sleep(45)
        shop.worker.kill()
        shop.sleep(15)
    else:
        shop.stop()
    _expire(shop, *names)


def _in_key_order(app):
    balances(app, concurrency=4, in_order="key")


def _grouped(app, **options):
    balance, totals = app.Table("balance", default=int), topic(app, "totals")
    cards = app.group_by(topic(app, "payments"), lambda _: "all", name="all")

    @app.agent(topic(app, "payments"), name="report")
    async def report(stream):
        async for key, cents in stream.items():
            balance[key] += cents
            await totals.send(key=key, value=balance[key])

    @app.agent(cards, name="read", **options)
    async def read(stream):
        async for _ in stream:
            pass


_PROGRAMS = {
    "input": balances,
    "repartition_topic": _grouped,
    "sorted_repartition_topic": partial(_grouped, order="time"),
    "own_topic": partial(relay, is_internal=False),
    "sorted_own_topic": partial(relay, is_internal=False, order="time"),
    "key_order": _in_key_order,
}


def _go_on(declare, end, shop):
    _expire_after(shop, declare, end)
    shop.run("lag MODULE:APP")
    shop.run("check MODULE:APP --no-probe")
    assert "cannot resume" not in shop.output, shop.output
    shop.run(f"savepoint create MODULE:APP {shop.worker.directory}/saved")
    shop.run(f"savepoint restore MODULE:APP {shop.worker.directory}/saved --execute")
    shop.run("reset MODULE:APP --keep-tables --to kept --execute")
    shop.work()


for _name, _declare in _PROGRAMS.items():
    for _end in ("stop", "kill"):
        _scenario = partial(_go_on, _declare, _end)
        _scenario.__name__ = f"markers_of_{_name}_expire_after_a_{_end}"
        follows()(_scenario)


def _deliver_after_expiry(shop, end):
    database = SimulatedDatabase(shop.simulation.scheduler, "db")
    _expire_after(shop, partial(with_outbox, database=database), end)
    shop.run("outbox status MODULE:APP")
    shop.worker = shop.add_machine()
    shop.work()
    expect_rows(shop, database)


@follows()
def markers_of_an_outbox_expire_after_a_stop(shop):
    _deliver_after_expiry(shop, "stop")


@follows()
def markers_of_an_outbox_expire_after_a_kill(shop):
    _deliver_after_expiry(shop, "kill")


@follows("cannot be applied to")
def markers_of_an_outbox_do_not_hide_one_lost_row(shop):
    database = SimulatedDatabase(shop.simulation.scheduler, "db")
    shop.deploy(partial(with_outbox, database=database))
    shop.work()
    shop.start()
    database.is_available = False
    shop.kafka.append("payments", b"card0", b"1")
    shop.sleep(45)
    shop.stop()
    database.is_available = True
    _expire(shop, OUTBOX)
    shop.fail_to_start()


@follows("were deleted before they were processed (by", "Records of deposits[0] were deleted")
def markers_of_an_own_topic_do_not_hide_one_lost_record(shop):
    shop.deploy(_PROGRAMS["own_topic"])
    shop.work()
    shop.kafka.append("deposits", b"card0", b"1", partition=0)
    _expire(shop, "deposits")
    shop.run(f"savepoint create MODULE:APP {shop.worker.directory}/saved", code=4)
    shop.fail_to_start()


def _with_windows(app):
    balances(app)
    recent = app.Table("recent", default=int).tumbling(60, expires=60)

    @app.agent(topic(app, "payments"), name="recent")
    async def count(stream):
        async for event in stream.events():
            recent[event.key] += 1


@follows()
def markers_of_changelogs_expire_under_a_standby_replica(shop):
    shop.deploy(_with_windows, standby_replicas=1)
    first, second = shop.start(), shop.start(shop.add_machine())
    shop.sleep(30)
    shop.expect_exact()
    _abort_a_record(shop, "shop-recent-changelog")
    shop.sleep(10)
    _expire(shop, CHANGELOG, "shop-recent-changelog")
    shop.stop(first)
    shop.expect_exact()
    shop.stop(second)
    _expire(shop, CHANGELOG, "shop-recent-changelog")
    shop.work()
