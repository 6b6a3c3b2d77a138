"""Scenarios in which the topics of a pattern come and go, under workers and commands."""

from __future__ import annotations

import asyncio
import json
import re
import zlib
from functools import partial

import faust
import pytest

import onceflow
from onceflow.ids import PATTERN_SUFFIX
from onceflow.kafka.cli_transaction_writer import CliTransactionWriter, OutgoingRecord
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase, SimulatedOutboxSink
from simulation.advice.restores import save
from simulation.advice.shop import CARDS, CONFIG, Shop, topic
from simulation.advice.upgrades import CUTOVER, FINISH

RESET = "reset MODULE:APP --execute --accept lost_input"
"""The topics of these scenarios are deleted and recreated."""

SCENARIOS = {}
JOIN_S = 25
REPLAY = "dlq replay MODULE:APP --all"
LOST = "pattern_records_lost:pay.de"
CHECK = "check MODULE:APP --no-probe"


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


def balances(app, *, pattern="pay", names=(), is_grouped=False, copy=None):
    balance, totals = app.Table("balance", default=int), topic(app, "totals")
    source = {} if names else {"pattern": pattern}

    async def book(stream):
        async for event in stream.events():
            balance[event.key] += event.value
            await totals.send(key=event.key, value=balance[event.key])
            if copy and event.value < 0:
                await topic(app, copy()).send(key=event.key, value=event.value)

    payments = app.topic(*names, key_type=str, value_serializer="json", **source)
    if is_grouped:
        payments = app.group_by(payments, lambda _: current_key(), name="by-card")
    app.agent(payments, name="book")(book)


def current_key():

    return faust.current_event().key


def add_topic(shop, name, count=2):
    """Create a topic that already has records when a worker first sees it."""
    shop.kafka.create_topic(name, count, {"retention.ms": "-1"})
    return shop.pay(name)


def expect_balances(shop, rounds=None):
    """The last balance of each card must be right, and no record may have two results."""
    shop.sleep(JOIN_S)
    found = shop.read("totals")
    assert dict(found) == shop.expected, (dict(found), shop.expected, shop.worker.exits)
    assert rounds is None or len(found) == rounds * len(CARDS), len(found)


def list_reports(shop):
    context = shop.worker.runtime.context
    return [str(each) for each in context.diagnostics.found if "pattern_" in repr(each)]


def read_refusal(shop, worker=None):
    """Return the error with which a worker stops, once its session has expired."""
    worker = worker or shop.worker
    shop.simulation.is_expected_exit = lambda ended: ended.code == 2
    shop.wait(lambda: worker.process is None, 120)
    shop.sleep(12)
    return str(worker.exits[-1].error)


def refuse_to_start(shop, worker=None):
    shop.simulation.is_expected_exit = lambda ended: ended.code == 2
    return read_refusal(shop, shop.start(worker))


def state_losses(shop):
    """Let all later deployments state that pay.de may have lost records."""
    shop.deploy = partial(shop.deploy, ignore_diagnostics=[LOST])
    shop.deploy(balances)


def read_topology(shop):
    shop.run("topology MODULE:APP -o json")
    return [each["topics"] for each in json.loads(shop.output)["patterns"]]


def start_two(shop):
    return shop.start(), shop.start(shop.add_machine())


@scenario
def topics_join_two_workers(shop):
    shop.pay()
    shop.deploy(balances, consumer_auto_offset_reset="latest")
    shop.expected.clear()  # The policy applies to the first start.
    first, second = start_two(shop)
    add_topic(shop, "pay.de")
    expect_balances(shop, 1)
    shop.stop(first)
    shop.stop(second)
    add_topic(shop, "pay.fr")
    shop.run("lag MODULE:APP -o json")
    assert sum(each["lag"] for each in json.loads(shop.output)["partitions"]) == len(CARDS)
    shop.start()
    expect_balances(shop, 2)
    assert read_topology(shop) == [["pay.de", "pay.fr", "payments"]]
    shop.run("check MODULE:APP --no-probe")


@scenario
def nothing_matches_at_first(shop):
    shop.kafka.delete_topic("payments")
    shop.run("check MODULE:APP --no-probe")
    start_two(shop)
    assert read_topology(shop) == [[]]
    add_topic(shop, "pay.de")
    expect_balances(shop, 1)
    shop.kafka.delete_topic("pay.de")
    add_topic(shop, "pay.fr")
    expect_balances(shop, 2)


@scenario
def a_deleted_topic_has_no_metrics(shop):
    def list_series(name):
        lines = shop.worker.runtime.context.metrics.render_prometheus().decode().splitlines()
        return {each.partition("{")[0] for each in lines if f'topic="{name}"' in each}

    add_topic(shop, "pay.de")
    shop.start()
    expect_balances(shop, 1)
    assert {"onceflow_records_waiting", "onceflow_records_consumed_total"} <= list_series("pay.de")
    shop.kafka.delete_topic("pay.de")
    shop.sleep(JOIN_S)
    assert not list_series("pay.de"), list_series("pay.de")
    assert "onceflow_dead_letters_total" in list_series("payments")
    add_topic(shop, "pay.de")
    expect_balances(shop, 2)
    assert "onceflow_dead_letters_total" in list_series("pay.de")


@scenario
def tables_get_the_count_of_the_matches(shop):
    shop.kafka.delete_topic("payments")
    add_topic(shop, "pay.de", 3)
    add_topic(shop, "pay.fr", 3)
    shop.start()
    expect_balances(shop, 2)


@scenario
def another_count_is_repartitioned(shop):
    workers = start_two(shop)
    assert not [each for each in shop.kafka.topics() if each.endswith("-repartition")]
    shop.pay()
    add_topic(shop, "pay.de", 3)
    expect_balances(shop, 2)
    add_topic(shop, "pay.fr", 1)
    expect_balances(shop, 3)
    shop.kafka.add_partitions("pay.fr", 2)
    shop.pay("pay.fr")
    shop.sleep(60)
    expect_balances(shop, 4)
    assert read_topology(shop) == [["pay.de", "pay.fr", "payments"]]
    shop.run(f"{CHECK} --require-rolling-restart")
    for name in ("pay.de", "pay.fr"):
        shop.kafka.delete_topic(name)
    shop.pay()
    expect_balances(shop, 5)
    for worker in workers:
        shop.stop(worker)
    shop.work()


@scenario
def commands_follow_a_repartitioned_topic(shop):
    shop.deploy(partial(reject_negative, pattern="pay"))
    shop.work()
    add_topic(shop, "pay.de", 3)
    shop.run("lag MODULE:APP -o json")
    assert sum(each["lag"] for each in json.loads(shop.output)["partitions"]) == len(CARDS)
    shop.run(f"{CHECK} --require-rolling-restart")
    fail_on_a_refund(shop)
    shop.deploy(balances)
    shop.run(f"{REPLAY} --execute --accept")
    shop.work()
    restore = save(shop)
    shop.pay("pay.de")
    shop.work()
    shop.run(restore)
    shop.stop(shop.start())
    expect_balances(shop)
    shop.run(
        "rescale MODULE:APP payments=4 --execute --producers-stopped --record-key balance=same"
    )
    shop.pay("pay.de")
    shop.work()
    shop.run("lag MODULE:APP --require-drained")


@scenario
def a_reset_reads_a_repartitioned_topic_again(shop):
    add_topic(shop, "pay.de", 1)
    shop.work()
    shop.run(RESET)
    shop.start()
    expect_balances(shop, 4)


@scenario
def an_upgrade_keeps_a_repartitioned_topic(shop):
    shop.deploy(balances, 2, upgrade_from="shop")
    old = shop.start()
    add_topic(shop, "pay.de", 3)
    expect_balances(shop, 1)
    new = shop.start(shop.add_machine(2))
    shop.pay("pay.de")
    add_topic(shop, "pay.fr", 1)
    expect_balances(shop, 3)
    shop.pay("pay.de")
    shop.run(CUTOVER)
    shop.pay("pay.de")
    expect_balances(shop, 5)
    shop.stop(old)
    shop.run(FINISH, on=new)
    shop.pay("pay.fr")
    expect_balances(shop, 6)


@scenario
def a_repartition_keeps_the_records_and_their_partitioner(shop):
    def declare(app):
        counts, totals = app.Table("counts", default=int), topic(app, "totals")

        async def double(cents):
            calls.append(cents)
            return 2 * cents

        source = app.topic(pattern="pay", key_type=str, value_serializer="json")

        @app.agent(source, name="book", ahead=double)
        async def book(stream):
            async for cents, _ in stream:
                event = faust.current_event()
                counts[event.key] += 1
                at, headers = event.message, [name for name, _ in event.message.headers]
                seen = [counts[event.key], cents, at.topic, at.timestamp, headers]
                await totals.send(key=event.key, value=seen)

    def send(name, count, cents):
        for card in CARDS:
            options = {"timestamp_ms": 1000 * cents, "headers": [("trace", b"1")]}
            number = zlib.crc32(card.encode()) % count
            shop.kafka.append(name, card.encode(), b"%d" % cents, partition=number, **options)

    calls = []
    shop.deploy(declare)
    send("payments", 2, 9)
    shop.start()
    shop.kafka.create_topic("pay.de", 1)
    for cents in (3, 1, 2):
        send("pay.de", 1, cents)
    shop.sleep(JOIN_S)
    origins = ((1, 9, "payments"), (2, 3, "pay.de"), (3, 1, "pay.de"), (4, 2, "pay.de"))
    for card in CARDS:
        found = [value for key, value in shop.read("totals") if key == card]
        assert found == [[n, cents, name, cents, ["trace"]] for n, cents, name in origins], found
    assert len(calls) == 4 * len(CARDS)


@scenario
def chosen_partitions_stop_the_workers_until_the_count_is_corrected(shop):
    shop.deploy(balances, ignore_diagnostics=["record_key_elsewhere"])
    shop.start()
    shop.simulation.is_expected_exit = lambda ended: ended.code == 2
    shop.expected -= add_topic(shop, "pay.de", 3)
    assert "it has 3 partitions, the tables have 2" in read_refusal(shop)
    assert "pattern_topic_rejected:pay.de" in refuse_to_start(shop)
    shop.run(CHECK, 1)
    assert "pay.de" in shop.output, shop.output
    shop.run("lag MODULE:APP --require-drained", 2)
    shop.kafka.delete_topic("pay.de")
    add_topic(shop, "pay.de")
    shop.start()
    expect_balances(shop, 1)


@scenario
def a_missing_acl_stops_the_workers(shop):
    shop.start()
    shop.kafka.create_topic("pay.de", 2)
    shop.kafka.set_read_acl("pay.de", is_granted=False)
    shop.pay("pay.de")
    assert "the Read ACL for it is missing" in read_refusal(shop)
    assert "pattern_topic_rejected:pay.de" in refuse_to_start(shop)
    shop.kafka.set_read_acl("pay.de", is_granted=True)
    shop.start()
    expect_balances(shop, 1)


@scenario
def an_input_that_becomes_an_output_stops_the_workers(shop):
    add_topic(shop, "pay.de")
    shop.work()
    shop.deploy(partial(balances, copy=lambda: "pay" + ".de".lower()))
    shop.simulation.is_expected_exit = lambda ended: ended.code == 2
    shop.kafka.append("payments", b"card0", b"-1")
    for _ in range(2):
        assert "the application now sends to it" in refuse_to_start(shop)


@scenario
def only_the_use_makes_a_topic_internal(shop):
    def other(app):
        counts = app.Table("counts", default=int)

        @app.agent(topic(app, "deposits"), name="count")
        async def count(stream):
            async for _ in stream.group_by(lambda _: current_key(), name="card"):
                counts[current_key()] += 1

    def make_other():
        other(app := onceflow.App("pay", broker="onceflow://simulated.invalid:9092"))
        return app

    shop.kafka.create_topic("pay-counts-changelog", 8, {"cleanup.policy": "compact"})
    shop.start()
    shop.simulation.add_worker(make_other).start()
    shop.expected -= shop.pay("deposits")
    shop.sleep(JOIN_S)
    assert shop.kafka.records("pay-counts-changelog")
    shop.kafka.create_topic("pay-card-answers", 2)
    shop.sleep(JOIN_S)
    shop.pay("pay-card-answers")
    expect_balances(shop, 1)
    shop.simulation.is_expected_exit = lambda ended: ended.code == 2
    add_topic(shop, "pay-card-changelog")
    addition = re.search(r"add (\S+) to each pattern", read_refusal(shop))[1]
    shop.deploy(partial(balances, pattern=f"pay{addition}"))
    shop.start()
    expect_balances(shop, 2)


@scenario
def any_count_joins_before_a_repartition(shop):
    shop.deploy(partial(balances, is_grouped=True))
    start_two(shop)
    add_topic(shop, "pay.de", 3)
    add_topic(shop, "pay.fr", 1)
    expect_balances(shop, 2)
    shop.kafka.add_partitions("pay.fr", 4)
    shop.pay("pay.fr")
    shop.sleep(60)
    expect_balances(shop, 3)


def replace_a_topic(shop, *, is_running, pause_s):
    if not is_running:
        state_losses(shop)
    add_topic(shop, "pay.de")
    workers = start_two(shop)
    shop.pay("pay.de")
    expect_balances(shop, 2)
    for worker in () if is_running else workers:
        shop.stop(worker)
    shop.kafka.delete_topic("pay.de")
    shop.pay()
    shop.sleep(pause_s)
    add_topic(shop, "pay.de")
    for _ in range(2):
        shop.pay("pay.de")
    for worker in () if is_running else workers:
        shop.start(worker)
    expect_balances(shop, 6)
    assert not list_reports(shop)


for _is_running, _pause_s in ((True, 0), (True, 90), (False, 0)):
    SCENARIOS[f"replace_a_topic_{_is_running}_{_pause_s}"] = partial(
        replace_a_topic, is_running=_is_running, pause_s=_pause_s
    )


@scenario
def commands_work_after_a_deletion(shop):
    add_topic(shop, "pay.de")
    shop.stop(shop.start())
    shop.kafka.delete_topic("pay.de")
    for _ in range(2):
        assert "while no worker was reading it" in refuse_to_start(shop)
    shop.run(CHECK, 1)
    assert LOST in shop.run("lag MODULE:APP")
    state_losses(shop)
    for command in (CHECK, "lag MODULE:APP", save(shop)):
        shop.run(command)
    shop.work()


@scenario
def deleted_records_stop_all_workers_until_the_loss_is_stated(shop):
    add_topic(shop, "pay.de")
    workers = start_two(shop)
    shop.run("agent pause MODULE:APP book")
    shop.sleep(JOIN_S)
    shop.kafka.append("pay.de", b"card0", b"5")
    shop.sleep(JOIN_S)
    shop.kafka.delete_topic("pay.de")
    shop.run("agent resume MODULE:APP book")
    shop.pay()
    for worker in workers:
        assert "disappeared before the offsets" in read_refusal(shop, worker)
    entry = re.findall(rf"{LOST}@\w+", refuse_to_start(shop))[-1]
    assert len(shop.read("totals")) == len(CARDS)
    shop.deploy(balances, ignore_diagnostics=[entry])
    shop.stop(shop.start())
    shop.deploy(balances)
    add_topic(shop, "pay.de")
    shop.work()
    shop.deploy(balances, ignore_diagnostics=[entry])
    shop.kafka.delete_topic("pay.de")
    assert f"{LOST}@" in refuse_to_start(shop)


@scenario
def a_crash_does_not_hide_a_loss(shop):
    add_topic(shop, "pay.de")
    first, second = start_two(shop)
    shop.sleep(JOIN_S)
    shop.simulation.is_expected_exit = lambda _: True
    first.kill()
    shop.pay("pay.de")
    shop.kafka.delete_topic("pay.de")
    assert LOST in read_refusal(shop, second)


@scenario
def workers_wait_quietly_for_a_missing_report(shop):
    add_topic(shop, "pay.de")
    first, second = start_two(shop)
    shop.simulation.is_expected_exit = lambda _: True
    first.kill()
    shop.kafka.delete_topic("pay.de")
    shop.sleep(12)
    logged = []
    shop.simulation.on_log.append(lambda record: logged.append(str(record.msg)))
    second.runtime.membership.intake.poll.rejoin(None)  # A new client reports missing topics.
    assert LOST in read_refusal(shop, second)
    assert not [each for each in logged if "Create the topic" in each], logged


@scenario
def an_idle_topic_is_deleted_soon_after_a_start(shop):
    def declare(app):
        @app.agent(app.topic(pattern="pay", value_serializer="json"), name="book")
        async def book(stream):
            async for _ in stream:
                pass

    shop.deploy(declare)
    shop.kafka.create_topic("pay.de", 2)
    shop.start()
    shop.kafka.delete_topic("pay.de")
    shop.sleep(60)
    shop.pay()
    assert not shop.kafka.lag("shop", ["payments"])


@scenario
def a_topic_leaves_when_it_becomes_an_output(shop):
    shop.deploy(partial(balances, copy=lambda: "pay" + ".out".lower()))
    shop.kafka.create_topic("pay.out", 2)
    workers = start_two(shop)
    shop.pay()
    shop.kafka.append("payments", b"card0", b"-1")
    shop.expected["card0"] -= 1
    expect_balances(shop)
    for worker in workers:
        shop.stop(worker)
    shop.work()
    assert shop.read("pay.out") == [("card0", -1)]
    assert read_topology(shop) == [["payments"]]


@scenario
def offsets_outlast_changes_of_the_declaration(shop):
    shop.deploy(partial(balances, names=["payments"]), consumer_auto_offset_reset="latest")
    shop.work()
    add_topic(shop, "pay.de")
    for change in ({}, {"pattern": r"pay(ments|\.)"}, {"names": ["payments", "pay.de"]}):
        shop.deploy(partial(balances, **change), consumer_auto_offset_reset="latest")
        shop.pay()
        shop.try_to_run("check MODULE:APP --no-probe")
        assert "stop" in shop.output.lower(), shop.output
        shop.start()
        expect_balances(shop)
        shop.stop()
    expect_balances(shop, 5)


@scenario
def reset_reads_all_topics_again(shop):
    add_topic(shop, "pay.de")
    shop.stop(shop.start())
    add_topic(shop, "pay.fr")
    shop.run(f"{RESET} --keep-tables --to kept")
    shop.stop(shop.start())
    expect_balances(shop, 2)
    shop.run(RESET)
    shop.start()
    expect_balances(shop, 4)


@scenario
def rescale_changes_the_count_that_joins(shop):
    add_topic(shop, "pay.de")
    shop.stop(shop.start())
    shop.run(
        "rescale MODULE:APP payments=4 --execute --producers-stopped --record-key balance=same"
    )
    assert {n for e, n in shop.kafka.topics().items() if e.endswith(PATTERN_SUFFIX)} == {4}
    shop.start()
    shop.pay("pay.de")
    add_topic(shop, "pay.fr", 4)
    expect_balances(shop, 3)


@scenario
def a_restore_reads_newer_topics_from_their_start(shop):
    shop.deploy(balances, consumer_auto_offset_reset="latest")
    shop.start()
    add_topic(shop, "pay.de")
    expect_balances(shop, 1)
    shop.stop()
    restore = save(shop)
    add_topic(shop, "pay.fr")
    shop.run(restore)
    shop.start()
    expect_balances(shop, 2)


@scenario
def topics_join_during_an_upgrade(shop):
    shop.deploy(balances, 2, upgrade_from="shop")
    add_topic(shop, "pay.de")
    old, new = shop.start(), shop.start(shop.add_machine(2))
    add_topic(shop, "pay.fr")
    expect_balances(shop, 2)
    add_topic(shop, "pay.it")
    shop.run(CUTOVER)
    add_topic(shop, "pay.es")
    shop.pay()
    expect_balances(shop, 5)
    shop.stop(old)
    shop.run(FINISH, on=new)
    assert sum(each.endswith(PATTERN_SUFFIX) for each in shop.kafka.topics()) == 1
    add_topic(shop, "pay.nl")
    expect_balances(shop, 6)


@scenario
def dead_letters_return_to_their_topics(shop):
    def fail(app):
        @app.agent(app.topic(pattern="pay"), name="book", on_error="dead_letter")
        async def book(stream):
            async for _ in stream:
                raise ValueError("a bug")

    shop.deploy(fail)
    add_topic(shop, "pay.de")
    shop.stop(shop.start())
    shop.deploy(balances)
    shop.start()
    shop.run("dlq replay MODULE:APP --all --execute")
    expect_balances(shop, 1)


def reject_negative(app, **source):
    balance, totals = app.Table("balance", default=int), topic(app, "totals")
    names = () if source else ("payments", "pay.de")
    payments = app.topic(*names, key_type=str, value_serializer="json", **source)

    @app.agent(payments, name="book", on_error="dead_letter")
    async def book(stream):
        async for card, cents in stream.items():
            if cents < 0:
                raise ValueError("a bug")
            balance[card] += cents
            await totals.send(key=card, value=balance[card])


def fail_on_a_refund(shop):
    shop.kafka.append("pay.de", b"card0", b"-1")
    shop.expected["card0"] -= 1
    shop.stop(shop.start())


@scenario
def results_of_calls_do_not_outlast_their_topic(shop):
    state_losses(shop)

    def declare(app):
        totals = topic(app, "totals")

        async def look_up(cents):
            await asyncio.sleep(20 if cents < 0 else 0)
            return cents

        payments = app.topic(pattern="pay", key_type=str, value_serializer="json")

        @app.agent(payments, name="book", ahead=look_up)
        async def book(stream):
            async for _, result in stream:
                await totals.send(key="card0", value=result)

    shop.deploy(declare)
    shop.kafka.create_topic("pay.de", 2)
    shop.start()
    for number in range(2):
        for cents in (-1, -2, 7):
            shop.kafka.append("pay.de", b"card0", b"%d" % cents, partition=number)
    shop.sleep(1)
    shop.start(shop.add_machine())
    shop.recreate("pay.de")
    for number in range(2):
        for cents in (1, 2, 3):
            shop.kafka.append("pay.de", b"card0", b"%d" % cents, partition=number)
    shop.sleep(JOIN_S)
    shop.stop()
    shop.sleep(JOIN_S)
    found = sorted(cents for _, cents in shop.read("totals"))
    assert found == [1, 1, 2, 2, 3, 3], found


@scenario
def a_recreated_topic_gets_new_keys_and_rows(shop):
    database = SimulatedDatabase(shop.simulation.scheduler)

    def declare(app):
        keys, sink = topic(app, "totals"), SimulatedOutboxSink(database, "db")

        @app.agent(app.topic(pattern="pay", key_type=str), name="copy", sink=[sink])
        async def copy(stream):
            async for event in stream.events():
                await keys.send(key=event.idempotency_key(), value=0)
                yield {"card": event.key, "cents": event.value}

    shop.deploy(declare)
    add_topic(shop, "pay.de")
    start_two(shop)
    for _ in range(2):
        shop.sleep(JOIN_S)
        shop.recreate("pay.de")
        shop.pay("pay.de")
    shop.sleep(JOIN_S)
    assert len(dict(shop.read("totals"))) == len(database.rows) == 3 * len(CARDS)


@scenario
def an_audit_skips_only_the_original(shop):
    history = {"state_history": "24h", "verify_state_history": "off"}
    shop.deploy(partial(reject_negative, pattern="pay"), **history)
    shop.kafka.create_topic("pay.de", 2)
    shop.start()
    for _ in range(3):
        shop.kafka.append("pay.de", b"card0", b"-1")
    shop.sleep(5)
    shop.recreate("pay.de")
    shop.sleep(JOIN_S)
    for _ in range(2):
        shop.pay("pay.de")
    shop.kafka.append("pay.de", b"card0", b"-1")
    expect_balances(shop, 2)
    shop.stop()
    shop.run("audit MODULE:APP")


@scenario
def commands_name_what_a_deletion_has_lost(shop):
    state_losses(shop)
    shop.deploy(partial(reject_negative, pattern="pay"))
    shop.work()
    restore = save(shop)
    add_topic(shop, "pay.de")
    fail_on_a_refund(shop)
    shop.kafka.delete_topic("pay.de")
    shop.stop(shop.start())
    assert "pay.de was deleted or recreated" in shop.run("reset MODULE:APP --accept lost_input")
    assert "can no longer be replayed" not in shop.run(restore) + shop.output
    _, messages = shop.try_to_run("dlq replay MODULE:APP --all --execute")
    assert "no_partition" in shop.output or "exist" in messages + shop.output, messages


@scenario
def a_reset_accepts_each_deletion_once(shop):
    state_losses(shop)
    for count in (2, 3, 1):
        add_topic(shop, "pay.de", count)
        shop.stop(shop.start())
        shop.run("reset MODULE:APP")
        shop.kafka.delete_topic("pay.de")
        if count == 3:
            shop.kafka.create_topic("pay.de", 1)
        shop.stop(shop.start())
        restore = save(shop) if count == 1 else None
        shop.run("reset MODULE:APP --execute --keep-tables --to kept")
        assert "pay.de was deleted" in shop.run("reset MODULE:APP --execute", 4)
        shop.run(RESET)
        shop.stop(shop.start())
        shop.run("reset MODULE:APP --execute")
        if count == 3:
            shop.kafka.delete_topic("pay.de")
            shop.run(RESET)
    shop.run(restore)
    assert "pay.de was deleted" in shop.run("reset MODULE:APP", 4)


@scenario
def a_deleted_topic_may_end_with_a_transaction_marker(shop):
    shop.kafka.create_topic("pay.de", 2)
    shop.start()
    with CliTransactionWriter(CONFIG, "till") as writer:
        writer.take_over()
        writer.write(OutgoingRecord("pay.de", None, each.encode(), b"2") for each in CARDS)
    shop.expected.update(dict.fromkeys(CARDS, 2))
    expect_balances(shop, 1)
    shop.kafka.delete_topic("pay.de")
    shop.sleep(60)
    shop.expect_exact()


@scenario
def commands_say_what_a_pattern_reads(shop):
    shop.deploy(balances, ignore_diagnostics=["record_key_elsewhere"])
    shop.stop(shop.start())
    add_topic(shop, "pay.de", 3)
    assert "warning: pattern_topic_rejected:pay.de" in shop.run("lag MODULE:APP")
    assert "pattern_topic_rejected" not in shop.run(CHECK, 1)
    assert "patterns (pay): reads payments" in shop.output, shop.output
    shop.deploy(partial(balances, pattern="pay-*-eu"))
    shop.try_to_run("check MODULE:APP --no-probe")
    assert "matches no topic" in shop.output, shop.output


@scenario
def an_outbox_outlasts_its_inputs(shop):
    database = SimulatedDatabase(shop.simulation.scheduler)

    def declare(app):
        sink = SimulatedOutboxSink(database, "db")

        @app.agent(app.topic(pattern="pay", key_type=str), name="copy", sink=[sink])
        async def copy(stream):
            async for card, cents in stream.items():
                yield {"card": card, "cents": cents}

    shop.deploy(declare)
    start_two(shop)
    add_topic(shop, "pay.de", 5)
    shop.sleep(JOIN_S)
    shop.kafka.delete_topic("payments")
    add_topic(shop, "pay.fr", 1)
    shop.sleep(JOIN_S)
    assert len(database.rows) == 2 * len(CARDS)


def run_scenario(case: list) -> None:
    name, seed = case

    def run():
        shop = Shop(simulation, patch)
        simulation.is_expected_exit = lambda _: False
        shop.deploy(balances)
        SCENARIOS[name](shop)

    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(seed, directory)
        simulation.run(run)
        assert not simulation.problems, simulation.problems
