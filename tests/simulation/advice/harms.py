"""Resets and restores refuse each harm until it is accepted, and harmless ones need no option."""

from __future__ import annotations

import json
import re
import sqlite3
from contextlib import closing
from functools import partial

import faust

import onceflow
from onceflow.simulation.sinks import SimulatedDatabase
from onceflow.sinks import SQLite
from simulation.advice.imports import JAVA, OPENING, export
from simulation.advice.refusals import RESET
from simulation.advice.restores import refuse, relay, save
from simulation.advice.shop import CARDS, CONFIG, balances, follows, topic

KEEP = f"{RESET} --keep-tables --to kept"


def list_harms(shop, command):
    """Run a command that must change nothing, and return the names that its JSON asks for."""
    error = refuse(shop, f"{command} -o json")
    document = json.loads(shop.output)
    assert not document["is_executed"]
    assert all(each in error for each in document["refusals"])
    return [each.rpartition("--accept ")[2].rstrip(".") for each in document["refusals"]]


def format_offsets(offsets):
    return " ".join(f"--offset {name}:{number}={at}" for (name, number), at in offsets.items())


@follows("To keep the state, use", "If that is intended, add --accept")
def reset_after_input_has_expired(shop):
    shop.work()
    for partition, end in shop.find_ends().items():
        shop.kafka.delete_records(partition, end)
    assert list_harms(shop, RESET) == ["lost_input"]
    assert list_harms(shop, f"{RESET} --accept repeated_rows") == ["lost_input"]
    shop.run(KEEP)
    shop.work()
    shop.run(f"{RESET} --accept lost_input")
    shop.expected = type(shop.expected)(dict(shop.read("payments")))
    shop.work()
    shop.run(RESET)  # The tables no longer include the expired records.


@follows()
def compacted_input(shop):
    shop.recreate("payments", **{"cleanup.policy": "compact"})
    shop.work()
    restore = save(shop)
    shop.work()
    shop.work()
    for command in (RESET, restore):
        shop.run(command.removesuffix(" --execute"))  # No record is missing yet.
    shop.kafka.clean_logs()
    for command in (RESET, restore):
        assert list_harms(shop, command) == ["lost_input"]


@follows()
def reset_of_imported_entries(shop):
    shop.run(f"{export(shop, OPENING)} {JAVA}")
    assert list_harms(shop, RESET) == ["lost_input"]


@follows("To resume after them")
def reset_of_kept_tables_to_other_offsets(shop):
    shop.work()
    assert list_harms(shop, f"{KEEP} --offset payments:0=0") == ["repeated_input"]
    shop.pay()
    assert list_harms(shop, f"{KEEP} --at-end payments") == ["skipped_input"]
    shop.run(KEEP)
    shop.stop(shop.start())
    assert dict(shop.read("totals")) == shop.expected


@follows("If no other producer writes")
def reset_with_a_topic_between_agents(shop):
    shop.deploy(partial(relay, is_internal=False))
    shop.work()
    assert "will read deposits from the end" in shop.run(RESET)
    shop.run(RESET)  # The input is rewound already.
    shop.stop(shop.start())
    assert dict(shop.read("totals")) == shop.expected
    foreign = shop.pay("deposits")
    assert list_harms(shop, RESET) == ["repeated_input"]
    shop.run(f"{RESET} --at-end deposits")
    shop.expected -= foreign
    shop.stop(shop.start())
    assert dict(shop.read("totals")) == shop.expected


def make_other_app(*, is_writer, **settings):
    """Return an application that also reads the topic between the shop's agents."""
    app = onceflow.App(
        "bonus", broker=f"onceflow://{CONFIG.bootstrap_servers}", topic_partitions=2, **settings
    )
    between, last = topic(app, "deposits"), app.Table("last")

    async def grant(stream):
        async for key, cents in stream.items():
            await between.send(key=key, value=cents // 10)

    @app.agent(between, name="store")
    async def store(stream):
        async for key, value in stream.items():
            last[key] = value

    if is_writer:
        app.agent(topic(app, "payments"), name="grant")(grant)
    return app


def share_a_topic_between_agents(shop, *, is_writer):
    """Return a reset and a restore, after both applications have run."""
    shop.deploy(partial(relay, is_internal=False))
    shop.work()
    restore = save(shop)
    other = shop.simulation.add_worker(partial(make_other_app, is_writer=is_writer))
    other.start()
    shop.start()
    shop.pay()
    shop.stop(other)
    shop.stop()
    return RESET, restore


@follows("If no other producer writes", "both writes and reads")
def another_application_writes_results_of_the_same_input(shop):
    for command in share_a_topic_between_agents(shop, is_writer=True):
        assert "--at-end deposits" in refuse(shop, command)


@follows()
def another_application_only_reads_the_results(shop):
    for command in share_a_topic_between_agents(shop, is_writer=False):
        shop.run(command.removesuffix(" --execute"))


def with_ledger(app, ledger):
    balances(app)

    @app.agent(topic(app, "deposits"), name="post", sink=[ledger.sink("outbox", "ledger")])
    async def post(stream):
        async for cents in stream:
            yield {"cents": cents}


@follows()
def rows_of_a_sink_without_a_key(shop):
    ledger = SimulatedDatabase(shop.simulation.scheduler)
    shop.deploy(partial(with_ledger, ledger=ledger))
    shop.expected -= shop.pay("deposits")
    shop.stop(shop.start())
    restore = save(shop)
    assert list_harms(shop, RESET) == ["repeated_rows"]
    shop.work()
    shop.expected -= shop.pay("deposits")
    shop.run(restore)  # No record since the cut has reached the sink.
    shop.stop(shop.start())
    assert list_harms(shop, restore) == ["repeated_rows"]
    assert len(ledger.rows) == 2 * len(CARDS)
    assert "Accepted repeated_rows" in shop.run(f"{restore} --accept repeated_rows")


@follows("set key= to those columns", "Run the statements that")
def sink_gets_a_key_before_its_rows_repeat(shop):
    path = shop.simulation.directory / "rows.db"

    def declare(app, key=()):
        columns = {"card": "TEXT", "cents": "INTEGER"}
        sink = SQLite(str(path), table="paid", key=key, create_table=columns)

        @app.agent(topic(app, "payments"), sink=[sink], name="copy")
        async def copy(stream):
            async for card, cents in stream.items():
                yield {"card": card, "cents": cents}

    def query(statement):
        with closing(sqlite3.connect(path)) as database, database:
            return database.execute(statement).fetchall()

    shop.deploy(declare)
    shop.pay()
    shop.stop(shop.start())
    restore = save(shop)
    shop.pay()
    shop.stop(shop.start())
    refuse(shop, RESET)
    shop.deploy(partial(declare, key=["card", "cents"]))
    for command in (RESET, restore):
        assert list_harms(shop, command) == ["repeated_rows"]
        assert "the key must identify a row" in shop.output
    shop.follow(refuse(shop, RESET), "check", "--no-probe", code=1)
    query(re.findall(r"CREATE UNIQUE INDEX .*;", shop.output)[-1])
    shop.run(RESET)
    query("DELETE FROM paid WHERE card = 'card0'")  # Only the repeated rows can bring these back.
    shop.stop(shop.start())
    assert sorted(query("SELECT * FROM paid")) == sorted((e, n) for e in CARDS for n in (10, 100))


@follows()
def later_start_names_the_omitted_input(shop):
    shop.work()
    ends, notice = format_offsets(shop.find_ends()), "lack all earlier records of payments."
    assert notice not in shop.run("reset MODULE:APP")
    assert notice not in shop.run("reset MODULE:APP --keep-tables --to kept")
    assert notice in shop.run("reset MODULE:APP --to latest")
    assert notice in shop.run(f"reset MODULE:APP {ends}")
    time_ms = max(each.timestamp_ms for each in shop.kafka.records("payments")) + 1
    shop.expected.clear()
    shop.pay()
    assert notice in shop.run(f"{RESET} --to {time_ms}")
    shop.stop(shop.start())
    assert dict(shop.read("totals")) == shop.expected


@follows("To continue at the cut")
def savepoint_with_other_offsets(shop):
    shop.work()
    restore = save(shop)
    shop.pay()
    assert list_harms(shop, f"{restore} --to earliest") == ["repeated_input"]
    assert list_harms(shop, f"{restore} {format_offsets(shop.find_ends())}") == ["skipped_input"]
    shop.run(restore)
    shop.stop(shop.start())
    assert dict(shop.read("totals")) == shop.expected


@follows()
def savepoint_from_before_a_table(shop):
    shop.work()
    restore = save(shop)
    shop.deploy(lambda app: (balances(app), balances(app, table="saved", inputs=["deposits"])))
    shop.expected -= shop.pay("deposits")
    shop.stop(shop.start())
    shop.deploy(balances)
    assert list_harms(shop, restore) == ["stale_state"]
    shop.kafka.delete_topic("shop-saved-changelog")
    shop.run(restore)
    shop.work()


@follows()
def calls_behind_a_repartition(shop):
    def declare(app):
        @app.agent(app.group_by(topic(app, "payments"), lambda _: "all", name="all"), name="call")
        async def call(stream):
            async for _ in stream:
                faust.current_event().idempotency_key()

    shop.deploy(declare)
    shop.stop(shop.start())
    restore = save(shop)
    shop.pay()
    shop.run(restore)  # No call was made since the cut.
    shop.stop(shop.start())
    assert list_harms(shop, restore) == ["repeated_calls"]
    assert list_harms(shop, RESET) == ["repeated_calls"]
