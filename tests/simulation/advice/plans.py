"""The plans of ``onceflow check`` after a crash, for a sink's table, and for a moved module."""

from __future__ import annotations

import json
import re
import sqlite3
from contextlib import closing
from functools import partial
from zlib import crc32

from onceflow.simulation.sinks import SimulatedDatabase
from onceflow.sinks import SQLite
from simulation.advice.keys import CHECK, expect_counts, order, prepare, read_refusal
from simulation.advice.shop import CARDS, balances, fail, follows, get_record_key, topic
from simulation.harmful_replays import grouped_in_agent


def read_plan(shop, *options):
    """Return the plan, and the actions of its required steps."""
    shop.try_to_run(" ".join([CHECK, *options]))
    plan = json.loads(shop.output)["plan"]
    return plan, [each["action"] for each in plan["steps"] if not each["is_optional"]]


def regrouped(
    app, *, name="shop.book", table="balance", has_bug=False, group="card", on_error="stop"
):
    balance, totals = app.Table(table, default=int), topic(app, "totals")
    payments = topic(app, "payments")

    async def book(stream):
        async for event in stream.events():
            if has_bug:
                fail(event)
            balance[event.key] += event.value
            await totals.send(key=event.key, value=balance[event.key])

    app.agent(app.group_by(payments, get_record_key, name=group), name=name, on_error=on_error)(
        book
    )


def crash(shop, declare):
    shop.simulation.is_expected_exit = lambda _: True
    shop.deploy(declare)
    shop.start()
    shop.pay()
    shop.wait(lambda: shop.worker.process is None, 200)
    shop.sleep(12)


def stop_at_a_payment(app):
    balances(app, accepts=fail, on_error="stop")
    unused = app.group_by(topic(app, "deposits"), get_record_key, name="card")

    @app.agent(unused, name="audit")
    async def audit(stream):
        async for _ in stream:
            pass


@follows()
def crashed_version_has_nothing_to_drain(shop):
    crash(shop, stop_at_a_payment)
    shop.deploy(balances)
    plan, actions = read_plan(shop)
    assert (plan["method"], actions) == ("stop_and_start", ["stop_workers", "start_workers"]), plan
    assert not re.search("drain.first", shop.output)
    shop.work()


@follows()
def crashed_version_has_a_backlog(shop):
    crash(shop, partial(regrouped, has_bug=True))
    shop.deploy(partial(regrouped, name="billing.book", group="other"))
    shop.start()
    error = read_refusal(shop, "Deployment plan: correct first")
    assert 'renamed="billing.book=shop.book"' in error
    plan, actions = read_plan(shop)
    assert (plan["method"], actions[:2]) == ("correct_first", ["edit_code", "start_workers"]), plan
    assert not re.search("drain.first", shop.output)
    shop.deploy(regrouped)
    shop.start()
    shop.run("lag MODULE:APP --require-drained")
    shop.stop()
    shop.deploy(partial(regrouped, group="other"))
    shop.work()


def dead_letter_behind_a_group_by(shop):
    shop.deploy(partial(regrouped, has_bug=True, on_error="dead_letter"))
    shop.start()
    shop.pay()
    shop.stop()


@follows()
def dead_letters_of_a_removed_topic_are_replayed_first(shop):
    shop.simulation.is_expected_exit = lambda ended: ended.code == 2
    dead_letter_behind_a_group_by(shop)
    shop.deploy(renamed := partial(regrouped, group="other"))
    shop.start()
    error = read_refusal(shop, "dead_letters_left_behind")
    assert "$ onceflow dlq replay MODULE:APP --all --execute  # with the old code" in error
    shop.deploy(regrouped)
    shop.start()
    shop.run("dlq replay MODULE:APP --all --execute")
    shop.sleep(2)
    shop.stop()
    shop.deploy(renamed)
    shop.work()


@follows()
def discarded_dead_letters_do_not_hold_up_a_deployment(shop):
    dead_letter_behind_a_group_by(shop)
    shop.run("dlq discard MODULE:APP --all --execute")
    shop.expected.clear()
    shop.deploy(partial(regrouped, group="other"))
    shop.work()


@follows("would become obsolete")
def partial_reset_keeps_the_dead_letters_of_an_internal_topic(shop):
    dead_letter_behind_a_group_by(shop)
    shop.deploy(regrouped)
    reset = "reset MODULE:APP --offset payments:0=1 --execute"
    error = shop.run(reset, 4)
    shop.start()
    shop.follow(error, "dlq replay")
    shop.sleep(2)
    shop.expect_exact()
    shop.stop()
    shop.run(reset)


@follows()
def new_entry_needs_a_partition_if_keys_do_not_decide_it(shop):
    for card in CARDS:
        shop.kafka.append("payments", card.encode(), b"5", partition=crc32(card.encode()) % 2)
    shop.stop(shop.start())
    command = "state set MODULE:APP balance yan 7 --execute"
    assert "Add --partition" in shop.run(command, 2)
    shop.run(f"{command} --partition 1")
    shop.run(f"state set MODULE:APP balance {CARDS[0]} 6 --execute")


@follows()
def killed_version_is_started_for_its_drain(shop):
    shop.deploy(regrouped)
    shop.start()
    shop.expect_exact()
    shop.worker.kill()
    shop.sleep(15)
    shop.deploy(partial(regrouped, group="other"))
    plan, actions = read_plan(shop)
    assert (plan["method"], actions[:2]) == ("drain_first", ["start_workers", "stop_producers"])


@follows()
def group_by_with_the_wrong_key_is_replaced(shop):
    def declare(app, key, name):
        counts, totals = app.Table("counts", default=int), topic(app, "totals")

        @app.agent(app.group_by(topic(app, "orders"), key, name=name), name="count")
        async def count(stream):
            async for card in stream:
                counts[card] += 1
                await totals.send(key=card, value=counts[card])

    prepare(shop, partial(declare, key=lambda card: card[::-1], name="reversed"))
    order(shop)
    shop.start()
    read_refusal(shop, "table_key_")
    shop.deploy(partial(declare, key=str, name="card"))
    plan, actions = read_plan(shop)
    assert (plan["method"], actions) == ("rebuild", ["stop_workers", "wait", "start_workers"]), plan
    assert "drain_first" not in shop.output
    shop.run("reset MODULE:APP --execute")
    expect_counts(shop, 1)


@follows()
def moved_module_gets_its_former_name(shop):
    shop.deploy(regrouped)
    shop.work()
    shop.deploy(partial(regrouped, name="billing.book", table="sums"))
    plan, _ = read_plan(shop)
    [edit] = [each for each in plan["steps"] if each["action"] == "edit_code"]
    assert edit["app_arguments"]["renamed"] == "sums=balance,billing.book=shop.book", plan
    assert 'name="shop.book"' in json.dumps(plan).replace('\\"', '"')
    arguments = edit["app_arguments"]
    shop.deploy(partial(regrouped, name="billing.book", table="sums"), **arguments)
    shop.deploy(regrouped)
    old = shop.start()
    shop.start(shop.add_machine(arguments["version"]))
    shop.run("upgrade cutover MODULE:APP --execute")
    shop.stop(old)
    shop.expect_exact()


@follows()
def handback_waits_for_the_outbox(shop):
    database = SimulatedDatabase(shop.simulation.scheduler)

    def declare(app):
        @app.agent(topic(app, "payments"), sink=[database.sink("outbox", "rows")], name="copy")
        async def copy(stream):
            async for cents in stream:
                yield {"cents": cents}

    shop.deploy(declare)
    shop.start()
    database.is_available = False
    shop.pay()
    shop.stop()
    assert "rows may wait in shop-rows-outbox" in shop.run("handback MODULE:APP", 2)
    shop.run("handback MODULE:APP --accept undelivered_rows")
    database.is_available = True
    shop.start()
    shop.stop()
    shop.run("handback MODULE:APP")


@follows()
def sink_table_is_altered_by_the_plan(shop):
    path = shop.simulation.directory / "rows.db"

    def deploy(key=(), **columns):
        def declare(app):
            declared = {"card": "TEXT", **columns}
            sink = SQLite(str(path), table="cards", name="cards", key=key, create_table=declared)

            @app.agent(topic(app, "payments"), sink=[sink], name="copy")
            async def copy(stream):
                async for card, cents in stream.items():
                    yield {"card": card} | dict.fromkeys(columns, cents)

        shop.deploy(declare)

    def query(*statements):
        with closing(sqlite3.connect(path)) as database, database:
            return [database.execute(each).fetchall() for each in statements][-1]

    deploy()
    shop.start()
    shop.pay()
    deploy(cents="INTEGER", tax="INTEGER")
    assert "With --sinks" in read_plan(shop)[0]["unknown"][-1]
    plan, actions = read_plan(shop, "--sinks")
    assert actions == ["alter_table", "alter_table", "restart_workers"], plan
    shop.try_to_run("check MODULE:APP --no-probe --sinks")
    assert 'ALTER TABLE "cards" ADD COLUMN "tax" INTEGER;' in shop.output.partition("Steps:")[2]

    deploy(["card"], cents="INTEGER")
    plan, actions = read_plan(shop, "--sinks")
    assert plan["method"] == "drain_first"
    assert actions[-5:] == ["run", "alter_table", "alter_table", "start_workers", "start_producers"]
    shop.stop()
    query(*[each["sql"] for each in plan["steps"] if each["sql"]])
    shop.run(f"{CHECK} --sinks")
    shop.start()
    shop.pay()
    shop.sleep(5)
    assert sorted(query("SELECT card, cents FROM cards")) == [(e, 100) for e in sorted(CARDS)]


def _hand_back_with_unread_records(shop, declare, name):
    shop.deploy(declare)
    shop.start()
    shop.pay()
    shop.stop()
    shop.run("handback MODULE:APP")
    shop.kafka.append(name, b"card0", b"0")
    assert f"wait in {name}" in shop.run("handback MODULE:APP --accept undelivered_rows", 2)
    shop.run("handback MODULE:APP --accept skipped_input")
    shop.start()
    shop.stop()
    shop.run("handback MODULE:APP")


@follows()
def handback_waits_for_a_repartition_topic(shop):
    _hand_back_with_unread_records(shop, grouped_in_agent, "shop-store-payments-key-repartition")


@follows()
def handback_waits_for_pending_records(shop):
    declare = partial(balances, concurrency=4, in_order="key")
    _hand_back_with_unread_records(shop, declare, "shop-payments-pending-repartition")


@follows()
def handback_leaves_records_that_faust_reads(shop):
    name = "store-payments-key-repartition"
    shop.kafka.create_topic(name, 2)
    shop.deploy(grouped_in_agent)
    shop.start()
    shop.pay()
    shop.stop()
    assert shop.kafka.records(name)
    shop.kafka.append(name, b"card0", b"0")
    shop.run("handback MODULE:APP")
