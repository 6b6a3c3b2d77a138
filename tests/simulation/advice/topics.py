"""Advice for topics that were deleted or have lost records."""

from __future__ import annotations

import asyncio
import re
from functools import partial

from onceflow.engine.runtime.topic_watcher import TopicChangeWatcher
from onceflow.operate import outbox
from onceflow.simulation.sinks import SimulatedDatabase, SimulatedOutboxSink
from simulation.advice.shop import CHANGELOG, balances, follows, topic

COMPACT = {"cleanup.policy": "compact"}


def _start_with_deposits(shop):
    shop.deploy(partial(balances, inputs=("payments", "deposits")))
    shop.start()
    shop.pay()
    return shop.pay("deposits")


@follows("reads it or stores state in it")
def deleted_input(shop):
    shop.start()
    lost = shop.pay()
    shop.kafka.delete_topic("payments")
    error = shop.read_exit()
    shop.kafka.create_topic("payments", 2)
    shop.pay()
    assert "--accept lost_input" in shop.follow(error, "reset", code=4)
    shop.follow(error, "reset", "--accept lost_input")
    shop.expected -= lost
    shop.work()


def _recreate_deposits(shop):
    lost = _start_with_deposits(shop)
    shop.stop()
    shop.recreate("deposits")
    shop.pay("deposits")
    shop.pay()
    return lost


@follows("recreated since this application first read it", "Start from scratch")
def recreated_input_on_two_machines(shop):
    lost = _recreate_deposits(shop)
    error = shop.fail_to_start()
    assert not re.search("changelog|outbox", error), error
    shop.follow(error, "reset", "--accept lost_input", on=shop.add_machine())
    [file] = shop.worker.directory.rglob(re.search(r"remove (\S+) from", error)[1])
    file.unlink()
    shop.expected -= lost
    shop.work()


@follows("or return to a savepoint")
def recreated_input_with_a_savepoint(shop):
    _start_with_deposits(shop)
    shop.stop()
    shop.run(f"savepoint create MODULE:APP {(location := shop.simulation.directory / 'monday')}")
    shop.recreate("deposits")
    shop.pay("deposits")
    offsets = "--offset deposits:0=0 --offset deposits:1=0"
    shop.follow(shop.fail_to_start(), "savepoint restore", offsets, LOCATION=location)
    shop.work()


@follows("The committed offsets and state refer to the old topic")
def recreated_input_from_scratch(shop):
    lost = _recreate_deposits(shop)
    shop.follow(shop.fail_to_start(shop.add_machine()), "APP --execute", "--accept lost_input")
    shop.expected -= lost
    shop.work()


@follows("The committed offsets and state refer to the old topic")
def recreated_input_with_kept_tables(shop):
    _recreate_deposits(shop)
    shop.follow(
        shop.fail_to_start(shop.add_machine()),
        "--keep-tables",
        "--offset deposits:0=0 --offset deposits:1=0",
    )
    shop.work()


def _expire_input(shop):
    """Make the state store the only copy of the balances."""
    for partition, end in shop.find_ends().items():
        shop.kafka.delete_records(partition, end)


def _repair(shop, error, *more, **options):
    shop.follow(error, "state repair", *more, **options)
    shop.start(shop.add_machine())
    shop.expect_exact()


@follows("reads it or stores state in it")
def deleted_changelog(shop):
    shop.start()
    shop.pay()
    _expire_input(shop)
    shop.kafka.delete_topic(CHANGELOG)
    error = shop.read_exit()
    shop.kafka.create_topic(CHANGELOG, 2, COMPACT)
    _repair(shop, error)


def _recreate_changelog(shop):
    shop.work()
    _expire_input(shop)
    shop.recreate(CHANGELOG, **COMPACT)


@follows("recreated since this application first read it", "Rewrite a changelog from")
def recreated_changelog(shop):
    _recreate_changelog(shop)
    _repair(shop, shop.fail_to_start())


@follows("may be the only complete copy")
def recreated_changelog_on_a_new_machine(shop):
    _recreate_changelog(shop)
    owner = shop.worker
    _repair(shop, shop.fail_to_start(shop.add_machine()), on=owner)


@follows("Its table cannot be kept")
def reset_with_a_recreated_changelog(shop):
    _recreate_changelog(shop)
    reset = "reset MODULE:APP --keep-tables --to kept --execute"
    shop.follow(shop.run(reset, 4), "state repair")
    shop.run(reset)
    shop.work()
    shop.recreate(CHANGELOG, **COMPACT)
    error = shop.run(reset, 4)
    shop.follow(error, "state repair", re.search("'(--.*?)'", error)[1], on=shop.add_machine())
    shop.run(reset)
    shop.expected.clear()
    shop.work()


def _truncate_changelog(shop):
    """Return the payments whose changelog records are lost."""
    shop.start()
    shop.pay()
    ends, lost = shop.find_ends(CHANGELOG), shop.pay()
    shop.stop()
    for partition, end in ends.items():
        shop.kafka.truncate(partition, end + 1)  # after the transaction marker
    return lost


@follows("may be the only complete copy", "Run the command on the other machines")
def truncated_changelog_is_repaired(shop):
    _truncate_changelog(shop)
    error = shop.fail_to_start()
    shop.follow(error, "state repair", code=4, on=shop.add_machine())
    _repair(shop, error)


@follows("may be the only complete copy")
def truncated_changelog_from_scratch(shop):
    _truncate_changelog(shop)
    shop.follow(shop.fail_to_start(), "reset")
    shop.work()


@follows("Run the command on the other machines")
def truncated_changelog_without_a_store_from_scratch(shop):
    _truncate_changelog(shop)
    error = shop.fail_to_start(shop.add_machine())
    shop.follow(shop.follow(error, "state repair", code=4), "reset")
    shop.work()


@follows("Run the command on the other machines")
def truncated_changelog_without_a_store_is_accepted(shop):
    lost = _truncate_changelog(shop)
    error = shop.fail_to_start(shop.add_machine())
    assert "--accept-loss" in shop.follow(error, "state repair", code=4)
    shop.expected -= lost
    _repair(shop, error, "--accept-loss changelog")


def with_outbox(app, database, sink_class=SimulatedOutboxSink):
    balances(app)

    @app.agent(topic(app, "payments"), name="store", sink=[sink_class(database, "db")])
    async def store(stream):
        async for card, cents in stream.items():
            yield {"card": card, "cents": cents}


def expect_rows(shop, database):
    found = sorted((row["card"], row["cents"]) for row in database.rows)
    assert found == sorted(shop.read("payments")), found


@follows(
    "outbox status MODULE:APP', and follow", "does not have the new offsets", "Continue an outbox"
)
def deleted_outbox(shop):
    database = SimulatedDatabase(shop.simulation.scheduler)
    shop.deploy(partial(with_outbox, database=database))
    shop.start()
    shop.pay()
    shop.kafka.delete_topic("shop-db-outbox")
    error = shop.read_exit()
    assert "Start a worker" in shop.follow(error, "outbox status", code=2)
    error = shop.fail_to_start()
    shop.before(outbox, "_write_checkpoints", partial(database.lose_last_commits, 1))
    shop.follow(error, "outbox resume", code=4)
    shop.follow(error, "outbox resume")
    shop.work()
    expect_rows(shop, database)


@follows()
def offset_backup_is_read_before_its_new_id_is_seen(shop):
    check_topics = TopicChangeWatcher._check_topics

    async def check_later(*arguments):
        await asyncio.sleep(1)
        await check_topics(*arguments)

    shop._patch.setattr(TopicChangeWatcher, "_check_topics", check_later)
    shop.simulation.is_expected_exit = lambda ended: ended.code == 1
    shop.start()
    shop.expect_exact()
    shop.kafka.delete_topic("shop-onceflow-positions")
    shop.kafka.create_topic("shop-onceflow-positions", 1, COMPACT)
    shop.stop()
    assert "No data is lost" in str(shop.worker.exits[-1].error), shop.worker.exits
    shop.work()
