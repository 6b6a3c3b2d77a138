"""Advice during a blue/green upgrade."""

from __future__ import annotations

import asyncio
import json
from functools import partial

import pytest
from confluent_kafka import Consumer

from onceflow.engine.upgrade.epoch_listener import ShadowEpochListener
from onceflow.environment import env
from onceflow.operate.upgrade import cutover, finish
from onceflow.simulation.sinks import SimulatedDatabase
from simulation import retimed_cutovers
from simulation.advice.imports import JAVA, OPENING, export
from simulation.advice.refusals import CORRECT, RESET
from simulation.advice.shop import CARDS, CONFIG, balances, fail, follows, get_record_key, topic
from simulation.advice.topics import expect_rows, with_outbox

CUTOVER = "upgrade cutover MODULE:APP --execute --wait 30"
ROLLBACK = "upgrade rollback MODULE:APP --execute --wait 30"
FINISH = "upgrade finish MODULE:APP --execute"
FAILING = partial(balances, accepts=fail, on_error="dead_letter")


def _start_both(shop, declare=balances, **settings):
    """Start version 2 beside version 1, and return the worker of version 1."""
    old = shop.start()
    shop.pay()
    shop.deploy(declare, 2, **settings or {"upgrade_from": "shop"})
    shop.start(shop.add_machine(2))
    return old


def _cut_over(shop):
    """Cut over; the balances must be right, and none may have been reported twice."""
    shop.start()
    shop.run(CUTOVER)
    shop.sleep(3)
    shop.expect_exact()
    assert len(totals := shop.read("totals")) == len({*totals}), totals


def _reset_and_cut_over(shop, error, declare, **settings):
    shop.stop()
    shop.deploy(declare, 2, **settings)
    shop.follow(error, "reset")
    _cut_over(shop)


@follows("If you renamed them", ", after 'onceflow reset")
def renamed_table(shop):
    renamed = partial(balances, table="sums")
    _start_both(shop, renamed)
    error = shop.run(CUTOVER, 4)
    assert "sums=balance" in error
    _reset_and_cut_over(shop, error, renamed, upgrade_from="shop", renamed="sums=balance")


def _relayed(app, between="deposits", **time):
    hours, relay = app.Table("hours", default=int).tumbling(3600, grace=60), topic(app, between)

    @app.agent(app.topic("payments", key_type=str, value_serializer="json", **time), name="relay")
    async def forward(stream):
        async for card, cents in stream.items():
            await relay.send(key=card, value=cents)

    @app.agent(relay, name="hours")
    async def book(stream):
        async for card, cents in stream.items():
            hours[card] += cents


@follows("Before that, stop")
def another_event_time_behind_an_intermediate_topic(shop):
    shop.kafka.create_topic("retimed", 2)
    shop.deploy(_relayed)
    retimed, settings = partial(_relayed, time=abs, time_unit="s"), {"upgrade_from": "shop"}
    _start_both(shop, retimed, rebuild=["hours"], **settings)
    error = shop.run(CUTOVER, 4)
    assert "The records in deposits" in error
    shop.stop()
    shop.follow(error, "--abandon")
    shop.deploy(retimed)
    shop.run("check MODULE:APP --no-probe", 1, on=shop.add_machine())
    assert "The records in deposits" in shop.output
    shop.deploy(partial(retimed, between="retimed"), 3, rebuild=["hours"], **settings)
    shop.start(shop.add_machine(3))
    shop.run(CUTOVER)
    times = [dict(each.headers)["onceflow-event-time"] for each in shop.kafka.records("retimed")]
    assert times == [b'["retimed",10000]'] * len(CARDS)


def _regrouped(app, *, name, delay_s=0, check=lambda _: None):
    balance, totals = app.Table("balance", default=int), topic(app, "totals")

    @app.agent(topic(app, "payments"), name="payments", on_error="dead_letter")
    async def _(stream):
        async for card, cents in stream.group_by(get_record_key, name=name).items():
            check(cents)
            await asyncio.sleep(delay_s)
            balance[card] += cents
            await totals.send(key=card, value=balance[card])


@follows("no longer reads")
def renamed_group_by(shop):
    settings = {"upgrade_from": "shop", "rebuild": ["balance"]}
    _start_both(shop, partial(_regrouped, name="a", delay_s=3), **settings)
    shop.stop()
    settings["ignore_diagnostics"] = ["records_left_behind"]  # Otherwise it would not start.
    shop.deploy(renamed := partial(_regrouped, name="b"), 2, **settings)
    shop.start()
    _reset_and_cut_over(shop, shop.run(CUTOVER, 4), renamed, **settings)


@follows("cannot replay them")
def dead_letters_behind_a_group_by_are_replayed_before_a_rebuild(shop):
    fixed = partial(_regrouped, name="a")
    shop.deploy(partial(fixed, check=fail))
    old = _start_both(shop, fixed, after="shop")
    shop.sleep(2)
    error = shop.run(CUTOVER, 4)
    new = shop.worker
    shop.stop(old)
    shop.deploy(fixed)
    shop.start(old)
    shop.follow(error, "dlq replay", "--accept superseded")
    shop.worker = new
    _cut_over(shop)
    assert len(shop.read("totals")) == 2 * len(CARDS)


@follows(" --of ")
def dead_letters_of_a_former_version_are_replayed_before_the_next_cutover(shop):
    fixed = partial(_regrouped, name="a")
    shop.deploy(partial(fixed, check=fail))
    first = _start_both(shop, fixed)
    shop.run(CUTOVER)
    shop.stop(first)
    second = shop.worker
    shop.deploy(fixed, 3, upgrade_from="shop-v2")
    shop.start(shop.add_machine(3))
    shop.follow(shop.run(CUTOVER, 4), "dlq replay", on=second)
    _cut_over(shop)


@follows("These agents are paused")
def paused_agent(shop):
    old = _start_both(shop)
    shop.run("agent pause MODULE:APP payments", on=old)
    shop.sleep(5)
    shop.pay()
    shop.follow(shop.run(CUTOVER, 4), "agent resume", on=old, AGENT="payments")
    _cut_over(shop)


@follows("that its state lacks")
def dead_letters_of_the_standby(shop):
    _start_both(shop, FAILING, after="shop")
    error = shop.run(CUTOVER, 4)
    shop.follow(error, "dlq list")
    assert "ValueError" in shop.output
    shop.stop()
    shop.deploy(balances, 2, after="shop")
    shop.start()
    shop.follow(error, "dlq replay", "--accept superseded")
    _cut_over(shop)
    assert len(shop.read("totals")) == 2 * len(CARDS)


def _lose_a_correction(shop):
    """Return the error, and the amount by which the correction has changed the balance."""
    shop.work()
    shop.run(CORRECT)
    change = 7 - shop.expected["card0"]
    shop.expected["card0"] = 7
    _start_both(shop, after="shop")
    return shop.run(CUTOVER, 4), change


@follows("Repeat the corrections")
def correction_is_repeated(shop):
    error, _ = _lose_a_correction(shop)
    shop.stop()
    shop.follow(error, "state set", f"MODULE:APP balance card0 {shop.expected['card0']} --execute")
    _cut_over(shop)


@follows("and without this table")
def correction_is_carried_over(shop):
    error, _ = _lose_a_correction(shop)
    _reset_and_cut_over(shop, error, balances, upgrade_from="shop")


@follows()
def imported_table_is_carried_over(shop):
    shop.run(f"{export(shop, OPENING)} {JAVA}")
    shop.expected.update(OPENING)
    _start_both(shop, after="shop")
    _reset_and_cut_over(shop, shop.run(CUTOVER, 4), balances, upgrade_from="shop")


@follows("If that is intended, add --accept ")
def lost_correction_is_accepted(shop):
    _, change = _lose_a_correction(shop)
    shop.run(f"{CUTOVER} --accept lost_input", 4)
    assert "Accepted lost_corrections" in shop.run(f"{CUTOVER} --accept lost_corrections")
    shop.expected["card0"] -= change
    shop.expect_exact()


@follows("--accept alone is not enough")
def rollback_after_input_was_deleted(shop):
    old = _start_both(shop, after="shop")
    shop.run(CUTOVER)
    known = shop.expected.copy()
    shop.pay()
    for partition, end in shop.find_ends().items():
        shop.kafka.delete_records(partition, end)
    shop.sleep(5)
    error = shop.run(ROLLBACK, 4)
    shop.stop(old)
    options = shop.follow(error, "reset", code=2, on=old).partition("add: ")[2]
    shop.follow(error, "reset", options, on=old)
    shop.start(old)
    shop.run(f"{ROLLBACK} --accept")
    shop.expected = known
    shop.expect_exact()


def _with_hidden_send(app, **options):
    """Forward payments to a topic whose name inspection cannot find."""
    balances(app, table="sums", inputs=["deposits"])
    seen = app.Table("seen", default=int)

    @app.agent(topic(app, "payments"), name="forward", **options)
    async def forward(stream):
        async for card, cents in stream.items():
            seen[card] += 1
            await app.send("DEPOSITS".lower(), card.encode(), b"%d" % cents, value_serializer="raw")


@follows("was unknown at its start")
def unknown_send(shop):
    _start_both(shop, _with_hidden_send, after="shop")
    declared = partial(_with_hidden_send, uses=["seen", "deposits"])
    _reset_and_cut_over(shop, shop.run(CUTOVER, 4), declared, after="shop")


def _with_hidden_writer(app, uses=()):
    balances(app)

    @app.agent(topic(app, "deposits"), name="credit", uses=uses)
    async def credit(stream):
        async for event in stream.events():
            getattr(event.app, "TABLES".lower())["BALANCE".lower()][event.key] += event.value


@follows("without that writer")
def unknown_writer(shop):
    shop.deploy(partial(balances, inputs=("payments", "deposits")))
    shop.pay("deposits")
    settings = {"upgrade_from": "shop", "rebuild": ["balance"]}
    _start_both(shop, _with_hidden_writer, **settings)
    declared = partial(_with_hidden_writer, uses=["balance"])
    _reset_and_cut_over(shop, shop.run(CUTOVER, 4), declared, **settings)


def _with_wider_group_by(app, partitions=2):
    """Only a helper names the table, so a worker cannot refuse the counts at its start."""
    balance, totals = app.Table("balance", default=int), topic(app, "totals")

    def add(card, cents):
        balance[card] += cents
        return balance[card]

    @app.agent(topic(app, "payments"), name="payments")
    async def _(stream):
        async for card, cents in stream.group_by(
            get_record_key, name="card", partitions=partitions
        ).items():
            await totals.send(key=card, value=add(card, cents))


@follows("and start it with the next version number")
def carried_table_behind_a_wider_group_by(shop):
    shop.deploy(_with_wider_group_by)
    _start_both(shop, partial(_with_wider_group_by, partitions=3))
    assert not shop.worker.exits, shop.worker.exits
    error = shop.run(CUTOVER, 4)
    assert "Set partitions=2 for that group_by()" in error
    shop.stop()
    shop.follow(error, "upgrade finish")
    shop.deploy(_with_wider_group_by, 3, upgrade_from="shop")
    shop.worker = shop.add_machine(3)
    _cut_over(shop)


def _with_minutes(app, inputs):
    """Also count the records of ``inputs`` per minute, and report each deposit and minute."""
    balances(app)

    async def report(key, count):
        await topic(app, "minutes").send(key=key[0], value=count)

    minutes = app.Table("minutes", default=int, on_window_close=report).tumbling(60, grace=0)

    async def count(stream):
        async for event in stream.events():
            minutes[event.key] += 1
            if event.message.topic == "deposits":
                await topic(app, "receipts").send(key=event.key, value=event.value)

    for name in inputs:
        app.agent(topic(app, name), name=f"count_{name}")(count)


def _start_with_new_input(shop, inputs):
    for name in ("minutes", "receipts"):
        shop.kafka.create_topic(name, 1)
    for _ in range(2):
        shop.expected -= shop.pay("deposits")
        shop.sleep(120)
    _start_both(shop, partial(_with_minutes, inputs=inputs))


@follows()
def new_input_of_new_windows_waits_for_the_cutover(shop):
    _start_with_new_input(shop, ["deposits"])
    shop.run(CUTOVER)
    shop.expect_exact()
    shop.sleep(5)
    assert len(shop.read("receipts")) == 2 * len(CARDS)
    assert {*shop.read("minutes")} == {(card, 1) for card in CARDS}
    assert "shop-v2-late" not in shop.kafka.topics() or not shop.read("shop-v2-late")


@follows("take that input out of its code")
def new_input_beside_a_shared_one(shop):
    _start_with_new_input(shop, ["payments", "deposits"])
    error = shop.run(CUTOVER, 4)
    shop.run("upgrade status MODULE:APP -o json")
    assert json.loads(shop.output)["harms"] == ["lost_output"]
    without = partial(_with_minutes, inputs=["payments"])
    _reset_and_cut_over(shop, error, without, upgrade_from="shop")
    shop.stop()
    shop.deploy(partial(_with_minutes, inputs=["payments", "deposits"]), 2, upgrade_from="shop")
    shop.start()
    shop.wait(lambda: len(shop.read("receipts")) == 2 * len(CARDS))


@follows()
def wait_is_one_deadline(shop):
    """The new workers start late, and the old ones not at all."""
    shop.work()
    shop.deploy(balances, 2, upgrade_from="shop")
    shop.worker = shop.add_machine(2)
    scheduler = shop.simulation.scheduler
    scheduler.call_later(20, shop.worker.start)
    began_s = scheduler.now
    assert "was not ready for the cutover within 30 s" in shop.run(CUTOVER, 1)
    assert 30 <= scheduler.now - began_s < 35


def _with_sets(app):
    amounts, totals = app.SetTable("amounts"), topic(app, "totals")

    @app.agent(topic(app, "payments"), name="book")
    async def book(stream):
        async for card, cents in stream.items():
            amounts[card].add(cents)
            await totals.send(key=card, value=sum(amounts[card]))


@follows("has members that were not copied")
def outdated_copy_of_a_set_table(shop):
    shop.deploy(_with_sets)
    old = _start_both(shop, _with_sets)
    shop.stop()
    shop.stop(old)
    shop.recreate("shop-amounts-changelog", **{"retention.ms": "-1"})
    shop.run("state repair MODULE:APP --execute", on=old)
    old.start()
    shop.follow(shop.fail_to_start(), "reset")
    _cut_over(shop)


@follows("keeps a copy of the tables")
def reset_beside_a_standby(shop):
    old = _start_both(shop)
    shop.stop()
    shop.stop(old)
    shop.worker = old
    shop.follow(shop.run(RESET, 4), "upgrade finish")
    shop.run(RESET)
    shop.work()


def _retire(shop, declare=balances):
    old = _start_both(shop, declare)
    shop.run(CUTOVER)
    shop.stop(old)
    return old


@follows("keeps a copy of the tables")
def reset_beside_the_former_version(shop):
    _retire(shop)
    shop.stop()
    shop.follow(shop.run(RESET, 4), "upgrade finish")
    shop.run(RESET)
    shop.work()


def _finish(shop, flags=""):
    shop.run(f"{FINISH} {flags}")
    assert "shop-balance-changelog" not in shop.kafka.topics()
    shop.expect_exact()


@follows("not yet replayed")
def dead_letters_of_the_former_version_are_replayed(shop):
    shop.deploy(FAILING)
    _retire(shop)
    shop.follow(shop.run(FINISH, 4), "dlq replay", "--accept superseded")
    _finish(shop)


@follows("not yet replayed")
def dead_letters_of_the_former_version_are_deleted(shop):
    shop.deploy(FAILING)
    _retire(shop)
    shop.run(FINISH, 4)
    shop.expected.clear()
    shop.run(f"{FINISH} --accept unchecked_sink", 4)
    _finish(shop, "--accept lost_dead_letters")


@follows("cannot be checked (")
def finish_while_a_sink_is_down(shop):
    database = SimulatedDatabase(shop.simulation.scheduler)
    shop.deploy(declare := partial(with_outbox, database=database))
    _retire(shop, declare)
    database.is_available = False
    shop.run(FINISH, 4)
    shop.run(f"{FINISH} --accept")
    database.is_available = True
    shop.expect_exact()
    shop.wait(lambda: len(database.rows) >= len(shop.read("payments")))
    expect_rows(shop, database)


@follows("The roles of the versions have changed")
def rollback_during_a_finish(shop):
    def roll_back():
        shop.start(old)
        shop.run("upgrade rollback MODULE:APP --execute", on=new)
        shop.stop(new)

    old, new = _retire(shop), shop.worker
    shop.before(finish, "execute_upgrade_finish", roll_back)
    shop.follow(shop.run(FINISH, 4), "upgrade status", on=new)
    shop.run(FINISH, on=new)
    assert "shop-v2-balance-changelog" not in shop.kafka.topics()
    shop.expect_exact()


@follows("has members, and was not deleted")
def consumer_joins_during_a_finish(shop):
    def join():
        consumer.subscribe(["payments"])
        consumer.poll(5)

    _retire(shop)
    settings = {"bootstrap.servers": CONFIG.bootstrap_servers, "group.id": "shop"}
    consumer = env.kafka_client(Consumer, settings | {"enable.auto.commit": False})
    shop.before(finish, "delete_group", join)
    shop.run(FINISH, 4)
    consumer.close()
    _finish(shop)


@follows("is handing over to another version", "is in progress: run the command again")
def commands_during_a_cutover(shop):
    def try_commands():
        shop.run(replay, 4)
        shop.run(f"{FINISH} --abandon", 4)

    replay = "dlq replay MODULE:APP --of shop --all --execute --accept superseded"
    shop.deploy(FAILING)
    old = _start_both(shop)
    shop.before(cutover.CutoverExecutor, "_read_progress_while_paused", try_commands)
    shop.run(CUTOVER)
    shop.run(replay)
    shop.stop(old)
    _finish(shop)


@follows("has rows that were not delivered")
def finish_with_undelivered_rows(shop):
    database = SimulatedDatabase(shop.simulation.scheduler)
    shop.deploy(declare := partial(with_outbox, database=database))
    old, new = _retire(shop, declare), shop.worker
    shop.stop()
    while database.rows:
        database.lose_last_commits(1)
    shop.run(FINISH, 4)
    shop.start(old)
    shop.stop()
    shop.run(FINISH, on=new)
    expect_rows(shop, database)


@follows("its open windows differ between the versions")
def cutover_to_times_that_move_by_half_a_window(shop):
    retimed_cutovers.cut_over("tumbling", 7200 + retimed_cutovers.SIZE_S // 2, True, shop)


def _chained(app, *, grace):
    """Sum payments per ten seconds and then, through a topic, per hour."""
    parts, totals = topic(app, f"parts-{app.conf.id}"), topic(app, "totals")

    async def send_part(key, cents):
        await parts.send(key=key[0], value=cents)

    async def send_total(key, cents):
        await totals.send(key=key[0], value=cents)

    tens = app.Table("tens", default=int, on_window_close=send_part).tumbling(10, grace=grace)
    hours = app.Table("hours", default=int, on_window_close=send_total).tumbling(3600, grace=0)

    @app.agent(topic(app, "payments"))
    async def add_to_tens(stream):
        async for card, cents in stream.items():
            tens[card] += cents

    @app.agent(parts)
    async def add_to_hours(stream):
        async for card, cents in stream.items():
            hours[card] += cents


@follows("Restart those workers with the same onceflow release")
def chained_windows_of_workers_that_report_no_waiting_tables(shop):
    start_ms = int(env.time()) // 3600 * 3_600_000 - 30 * 86_400_000
    for name in ("parts-shop", "parts-shop-v2"):
        shop.kafka.create_topic(name, 2, {"retention.ms": "-1"})
    for at_s in (0, 70, 200):
        shop.pay(timestamp_ms=start_ms + at_s * 1000)
    expected = sorted(shop.expected.items())
    shop.deploy(partial(_chained, grace=0))
    shop.start()
    shop.deploy(partial(_chained, grace=1000), 2, upgrade_from="shop", rebuild=["tens", "hours"])
    build = ShadowEpochListener.build_progress_report
    with pytest.MonkeyPatch.context() as patch:  # These are the reports of release 0.6.0.
        patch.setattr(
            ShadowEpochListener, "build_progress_report", lambda e: build(e)._replace(waiting=None)
        )
        shop.start(shop.add_machine(2))
        shop.run(CUTOVER, 4)
        shop.stop()
    shop.start()
    shop.run(CUTOVER)
    for at_s in (4000, 6000):
        shop.pay(timestamp_ms=start_ms + at_s * 1000)
    shop.wait(lambda: len(shop.read("totals")) >= len(CARDS))
    assert sorted(shop.read("totals")) == expected
