"""Advice for topics that have gained partitions, and for a rescale that cannot proceed."""

from __future__ import annotations

import asyncio
import re
from functools import partial

import faust
from confluent_kafka import KafkaError

from harness.commands.command_line import find_advised_command
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.kafka.partitioner import partition_for
from onceflow.operate.check.partition_growth import check_partition_growth
from onceflow.operate.rescale.executor import RescaleExecutor
from onceflow.simulation.kafka import admin as simulated_admin
from onceflow.simulation.kafka.network import BrokerError
from onceflow.simulation.sinks import SimulatedDatabase
from simulation.advice.refusals import RESET
from simulation.advice.shop import CARDS, CHANGELOG, PAYMENTS, balances, follows, interrupt, topic
from simulation.advice.topics import expect_rows, with_outbox
from simulation.advice.upgrades import CUTOVER

RESCALE = "rescale MODULE:APP payments=4 --execute"
SAME = "--record-key balance=same"
STOPPED = f"{RESCALE} {SAME} --producers-stopped"
RESTART_S = 60
"""How long the operator needs to restart the producers."""


def follow_steps(shop, line):
    """Run a rescale, and take its next steps up to the start of the workers, word for word.

    Producers write for the present count, as if restarted. Return the number of runs.
    """
    steps = re.findall(r"^\d+\. (.*)", message := shop.run(line), re.MULTILINE)
    for step in steps:
        if step.startswith("Restart the producers"):
            shop.sleep(RESTART_S)
        elif step.startswith("Stop the workers"):
            shop.stop()
        elif step.startswith("Run this command again"):
            return 1 + follow_steps(shop, " ".join([line, *re.findall(r"--settled \S+", step)]))
        else:
            assert step.startswith("Start the workers"), steps
            shop.start()
            if "is complete" in message:
                return 1
    raise AssertionError(message)


def follow_error(shop, error, *options):
    """Do what a worker's error says about a grown topic, and return the number of runs."""
    if "Restart the producers" in error:
        shop.sleep(RESTART_S)
    return follow_steps(shop, " ".join([*find_advised_command(error, "rescale"), SAME, *options]))


def _rescale(shop, error):
    shop.pay()
    runs = follow_error(shop, error)
    shop.expect_exact()
    shop.stop()
    assert len(shop.read("totals")) == len(shop.read("payments"))
    return runs


def _grow_under_a_worker(shop, count, name="payments"):
    shop.start()
    shop.pay()
    shop.kafka.add_partitions(name, count)
    shop.pay()
    return shop.read_exit()


@follows("redistribute the state with", "has too few entries")
def grown_input(shop):
    error, stopped_s = _grow_under_a_worker(shop, 3), shop.simulation.scheduler.now
    assert SAME in shop.follow(error, "rescale", code=4)
    assert _rescale(shop, error) == 1
    assert shop.simulation.scheduler.now - stopped_s < 180


@follows("redistribute the state with")
def input_grown_to_a_multiple(shop):
    assert _rescale(shop, _grow_under_a_worker(shop, 4)) == 1


@follows("redistribute the state with")
def input_grown_to_a_multiple_with_unread_records(shop):
    shop.work()
    shop.pay()
    shop.kafka.add_partitions("payments", 4)
    assert _rescale(shop, shop.fail_to_start()) == 2


@follows("redistribute the state with", "may use the old partition count")
def one_of_two_inputs_has_grown(shop):
    """The producers of the other input learn the count later, so repeating the command waits."""
    shop.deploy(partial(balances, inputs=("payments", "deposits")))
    error = _grow_under_a_worker(shop, 3)
    assert "Restart the producers of deposits," in shop.follow(error, "rescale", SAME)
    shop.pay("deposits")
    refusal = shop.follow(error, "rescale", SAME, code=4)
    assert follow_error(shop, error, *re.findall(r"--settled \w+", refusal)) == 1
    shop.expect_exact()


@follows("again with --execute, and with --settled")
def check_and_status_between_the_runs(shop):
    shop.work()
    shop.run(command := f"rescale MODULE:APP payments=3 --execute {SAME}")
    shop.start()
    shop.pay()
    runtime = shop.worker.runtime
    [wait] = {runtime.status.describe_wait(at) for at in map(runtime.intake.inputs.get, PAYMENTS)}
    shop.errors.append(wait)
    [finding] = shop.simulation.run_command(
        lambda: check_partition_growth(get_runtime(shop.make_app(1)), 30)
    )
    assert wait.partition(": ")[2] in finding.action
    shop.stop()
    assert follow_steps(shop, f"{command} --settled payments") == 1
    shop.expect_exact()


@follows("Let the workers process them")
def savepoint_during_a_rescale(shop):
    create = f"savepoint create MODULE:APP {shop.simulation.directory}/savepoint"
    rescale = f"rescale MODULE:APP payments=3 --execute {SAME}"
    shop.work()
    shop.pay()
    settle_s = re.search(r"wait (\d+) s", shop.run(rescale))[1]
    assert "A rescale is in progress" in shop.run(create, code=4)
    shop.sleep(int(settle_s))
    shop.run(rescale)
    shop.run(create, code=4)
    shop.work()
    shop.run(create)


@follows("is being rescaled to")
def input_grown_during_a_rescale(shop):
    shop.work()
    shop.run(f"{RESCALE} {SAME}")
    _rescale(shop, _grow_under_a_worker(shop, 5))


@follows("partitions when this application first read it")
def grown_changelog(shop):
    _rescale(shop, _grow_under_a_worker(shop, 3, CHANGELOG))


@follows("redistribute the state with")
def grown_changelog_and_input_on_a_new_machine(shop):
    shop.work()
    for name in ("payments", CHANGELOG):
        shop.kafka.add_partitions(name, 3)
    _rescale(shop, shop.fail_to_start(shop.add_machine()))


@follows("partitions when this application first read it")
def grown_outbox(shop):
    database = SimulatedDatabase(shop.simulation.scheduler)
    shop.deploy(partial(with_outbox, database=database))
    _rescale(shop, _grow_under_a_worker(shop, 3, "shop-db-outbox"))
    expect_rows(shop, database)


@follows("may use the old partition count", "Fix this, and run the command again")
def second_run_comes_too_early(shop):
    shop.work()
    shop.run(f"{RESCALE} {SAME}")
    shop.pay()
    shop.run(f"{RESCALE} {SAME}", 4)
    shop.run(STOPPED)
    shop.work()


@follows("is redistributing its state", "has moved only part", "unfinished onceflow rescale")
def interrupted_rescale(shop):
    shop.work()
    shop.before(RescaleExecutor, "_move_rows_to_new_partitions", interrupt)
    shop.run(STOPPED, 3)
    shop.fail_to_start()
    shop.before(RescaleExecutor, "_move_records", interrupt)
    shop.run(STOPPED, 3)
    shop.fail_to_start()
    shop.run(RESET, 4)
    shop.run(STOPPED)
    shop.work()


@follows("ran while the command was reading", "the last owner did not release")
def worker_runs_during_a_rescale(shop):
    def start_and_kill():
        shop.start()
        shop.pay()
        shop.worker.kill()
        shop.sleep(40)

    shop.work()
    shop.before(RescaleExecutor, "migrate_state", start_and_kill)
    for _ in range(2):
        shop.run(STOPPED, 4)
    shop.start()
    shop.stop()
    shop.run(STOPPED)
    shop.work()


@follows("with the code that was used for the rescale")
def undo_with_other_code(shop):
    shop.work()
    shop.run(STOPPED)
    shop.deploy(partial(balances, table="sums"))
    shop.run(f"{RESCALE} --undo", 4)
    shop.deploy(balances)
    shop.run(f"{RESCALE} --undo")
    shop.run(STOPPED)
    shop.work()


def _read(app, name, partitions):
    """Return a topic; with ``partitions``, repartition it by its own keys."""
    source = topic(app, name)
    if partitions is None:
        return source
    return app.group_by(
        source, lambda _: faust.current_event().key, name="key", partitions=partitions
    )


def _balances(app, *, prefix="", partitions=None):
    balance, totals = app.Table("balance", default=int, partitions=partitions), topic(app, "totals")

    @app.agent(_read(app, "payments", partitions), name="book")
    async def book(stream):
        async for card, cents in stream.items():
            balance[prefix + card] += cents
            await totals.send(key=card, value=balance[prefix + card])


def card_of(key):
    return key.removeprefix("eur:")


@follows("so its keys differ from the record keys")
def table_with_other_keys(shop):
    shop.deploy(partial(_balances, prefix="eur:"))
    shop.work()
    command = f"{RESCALE} --producers-stopped"
    option = re.search(r"(--record-key \w+=)module:function", shop.run(command, 4))[1]
    shop.run(f"{command} {option}{__name__}:card_of")
    shop.work()


@follows("is not in the partition that murmur2", "to any partition count with app.group_by")
def input_with_another_partitioner(shop):
    shop.deploy(_balances, ignore_diagnostics="record_key_elsewhere:payments")
    shop.pay(partition=0)
    shop.start()
    shop.stop()
    *_, option, _ = find_advised_command(shop.run(STOPPED, 4), "worker")
    shop.start()
    shop.deploy(partial(_balances, partitions=4), 2, **{option.removeprefix("--"): "shop"})
    shop.start(shop.add_machine(2))
    shop.run(CUTOVER)
    shop.sleep(3)
    shop.expect_exact()


def _joined_tables(app, *, partitions=None):
    payments = app.Table("last-payment").follow(_read(app, "payments", partitions))
    deposits = app.Table("last-deposit").follow(topic(app, "deposits"))
    totals = topic(app, "totals")

    @app.agent(payments.join(deposits), name="report")
    async def report(stream):
        async for card, pair in stream.items():
            await totals.send(key=card, value=pair and [*pair])


@follows("is part of a table-table", "keep the state where it is")
def grown_input_of_a_table_join(shop):
    def expect_latest_pairs():
        left, right = dict(shop.read("payments")), dict(shop.read("deposits"))
        wanted = {key: left[key] and [left[key], right[key]] for key in left}
        found = shop.read("totals")
        assert dict(found) == wanted, (found, wanted)
        assert len(found) == len({*map(str, found)}), found

    shop.deploy(_joined_tables)
    for name in ("payments", "deposits"):
        shop.kafka.append(name, b"quiet", b"1")
    shop.pay("deposits")
    shop.follow(_grow_under_a_worker(shop, 3), "rescale", code=4)
    shop.deploy(partial(_joined_tables, partitions=2))
    shop.start()
    shop.sleep(5)
    expect_latest_pairs()
    shop.kafka.append("deposits", b"quiet", b"2")
    for name in ("deposits", "payments"):
        shop.pay(name)
        expect_latest_pairs()
    shop.kafka.append("payments", b"card0", None)
    shop.sleep(3)
    expect_latest_pairs()


def _outer_join(app):
    payments, deposits, totals = (topic(app, name) for name in ("payments", "deposits", "totals"))

    @app.agent(app.join(payments, deposits, within=(0, 20), grace=1, how="left", name="both"))
    async def report(stream):
        async for card, (cents, _) in stream.items():
            await totals.send(key=card, value=cents)


@follows("holds unmatched records of an outer join", "wait until the workers have no lag")
def unmatched_records_of_an_outer_join(shop):
    def wait_for_all_results():
        shop.wait(lambda: len(shop.read("totals")) >= len(shop.read("payments")), 150)
        shop.stop()
        assert sorted(shop.read("totals")) == sorted(shop.read("payments"))

    shop.deploy(_outer_join)
    shop.start()
    shop.pay()
    shop.stop()
    shop.run(command := f"{RESCALE} --record-key both=same", 4)
    shop.start()
    wait_for_all_results()
    shop.run(f"{command} --producers-stopped")
    shop.start()
    shop.pay()
    wait_for_all_results()


@follows("while no state was known to depend on it")
def grown_input_is_forwarded_by_partition_number(shop):
    def declare(app, partitions=None):
        balances(app)
        payments = topic(app, "payments")

        @app.agent(_read(app, "deposits", partitions), name="credit")
        async def credit(stream):
            async for event in stream.events():
                number = event.message.partition
                await payments.send(key=event.key, value=event.value, partition=number)

    shop.deploy(declare)
    shop.work()
    shop.kafka.add_partitions("deposits", 3)
    shop.pay("deposits")
    count = re.search(r"partitions=(\d+)", shop.fail_to_start())[1]
    shop.deploy(partial(declare, partitions=int(count)))
    shop.work()


def _key_ordered(app, *, partitions=None):
    balance, totals = app.Table("balance", default=int, partitions=partitions), topic(app, "totals")

    @app.agent(topic(app, "payments"), name="book", concurrency=4, in_order="key")
    async def book(stream):
        async for card, cents in stream.items():
            await asyncio.sleep(0.01)
            balance[card] += cents
            await totals.send(key=card, value=balance[card])


@follows()
def upgrade_with_the_old_default_count(shop):
    shop.deploy(partial(_key_ordered, partitions=2))
    shop.work()
    assert "1. Set partitions=4 in your code for the table balance." in shop.run(STOPPED)
    shop.deploy(_key_ordered)
    shop.start()
    shop.expect_exact()
    shop.simulation.is_expected_exit = lambda ended: ended.code == 2
    shop.deploy(partial(_key_ordered, partitions=2), 2, upgrade_from="shop")
    [rejected] = shop.start(shop.add_machine(2)).exits
    assert "To keep the state, set partitions=4 for balance, and" in str(rejected.error), rejected
    shop.deploy(_key_ordered, 2, upgrade_from="shop")
    assert not shop.start(shop.add_machine(2)).exits, shop.worker.exits
    shop.run(CUTOVER)
    shop.sleep(3)
    shop.expect_exact()


def _timeouts(app):
    """Report an order (0) that is not paid (1) within 5 s."""

    async def report(card, _):
        await topic(app, "totals").send(key=card, value=0)

    unpaid = app.Timers("unpaid", on_due=report, grace=0)

    @app.agent(topic(app, "payments"))
    async def watch(stream):
        async for event in stream.events():
            if event.value:
                unpaid.cancel(event.key)
            else:
                unpaid.set(event.key, at=event.timestamp + 5)


@follows()
def late_payments_between_the_runs_of_a_shuffle(shop):
    late_payments_between_the_runs(shop, "--shuffle")


@follows()
def late_payments_between_the_runs(shop, option=""):
    """A payment that comes after its timeout must not cancel it."""

    def send(value, cards=CARDS):
        for card in cards:
            shop.kafka.append("payments", card.encode(), b"%d" % value)
        shop.sleep(1)

    shop.deploy(_timeouts)
    shop.start()
    shop.stop()
    command = f"rescale MODULE:APP payments=4 --record-key unpaid=same --execute {option}"
    assert "Workers read no input" in shop.run(command)
    shop.start()
    send(0)
    send(1, CARDS[:3])
    shop.sleep(10)
    send(1)
    shop.stop()
    shop.run(f"{command} --producers-stopped")
    shop.start()
    send(1)
    shop.sleep(10)
    assert sorted(card for card, _ in shop.read("totals")) == sorted(CARDS[3:]), shop.read("totals")


@follows()
def split_with_timers_is_accepted(shop):
    shop.deploy(_timeouts)
    shop.stop(shop.start())
    messages = shop.run(f"{RESCALE} --accept reordered_input")
    assert "Accepted reordered_input" in messages
    assert "Workers do not read the new partitions" in messages


@follows("so records would overtake")
def undo_with_timers(shop):
    shop.deploy(_timeouts)
    shop.stop(shop.start())
    shop.run(f"{RESCALE} --producers-stopped")
    assert "callbacks and updates of unpaid" in shop.run(f"{RESCALE} --undo", 4)
    shop.run(f"{RESCALE} --undo --producers-stopped")
    assert follow_steps(shop, f"{RESCALE} --producers-stopped") == 1


def _expect_reset_to_be_rejected(shop, cause):
    assert cause in shop.run(RESET, 4)
    shop.run(f"{RESET} --to latest")
    shop.expected.clear()
    shop.work()


@follows("choose a later start with --to", "had fewer partitions before a rescale")
def second_reset_to_before_a_rescale(shop):
    shop.work()
    shop.run(STOPPED)
    assert "had fewer partitions" in shop.run(RESET, 4)
    shop.run(f"{RESET} --accept reordered_input")
    shop.work()
    _expect_reset_to_be_rejected(shop, "would count twice")


@follows()
def reset_to_before_the_rescale_of_a_former_version(shop):
    shop.work()
    shop.run(STOPPED)
    old = shop.start()
    shop.deploy(balances, 2, upgrade_from="shop")
    shop.start(shop.add_machine(2))
    shop.run(CUTOVER)
    shop.stop(old)
    shop.stop()
    shop.run("upgrade finish MODULE:APP --execute")
    _expect_reset_to_be_rejected(shop, "would be split")


@follows()
def reset_during_the_backlog_of_a_shuffle(shop):
    shop.work()
    shop.pay()
    follow = f"rescale MODULE:APP payments=3 {SAME} --producers-stopped --execute"
    assert "backlog topic" in shop.run(follow)
    assert "sent again" not in shop.run("reset MODULE:APP --to latest")
    assert "sent again to totals" in shop.run(f"{RESET} --accept reordered_input")
    shop.work()


@follows()
def timers_without_the_right_to_create_backlogs(shop):
    """A shuffle that could not end must not begin, because partitions cannot be taken back."""
    create = simulated_admin._validate_new_topic

    def deny_backlogs(broker, new):
        if new.topic.endswith("-backlog"):
            raise BrokerError(KafkaError.TOPIC_AUTHORIZATION_FAILED)
        create(broker, new)

    shop.deploy(_timeouts)
    shop.start()
    shop.stop()
    shop._patch.setattr(simulated_admin, "_validate_new_topic", deny_backlogs)
    for card in CARDS:
        shop.kafka.append("payments", card.encode(), b"0")
    command = f"{RESCALE} --record-key unpaid=same"
    assert "pass --producers-stopped" in shop.run(command, 2)
    shop.stop(shop.start())
    shop.run(f"{command} --producers-stopped")
    shop.sleep(10)
    shop.start()
    for card in CARDS:
        shop.kafka.append("payments", card.encode(), b"1")
    shop.sleep(10)
    assert sorted(card for card, _ in shop.read("totals")) == sorted(CARDS)


def count_by_number(app):
    counts = app.Table("counts", default=int, per_partition=True)  # The record key is binary.
    totals = topic(app, "totals")

    @app.agent(app.topic("payments", key_serializer="raw", value_serializer="json"), name="count")
    async def count(stream):
        async for number in stream:
            counts[number] += 1
            await totals.send(key=str(number), value=counts[number])


def _split_behind_a_stale_producer(shop, encode_hashed):
    """Each key begins like a schema id, as a Java ``Long`` does."""

    def send(partition_count):
        for number in range(60):
            partition = partition_for(encode_hashed(number), partition_count)
            shop.kafka.append("payments", encode_long(number), b"%d" % number, partition=partition)
        shop.sleep(2)

    shop.deploy(count_by_number)
    shop.start()
    send(2)
    shop.stop()
    shop.run(
        f"{RESCALE} --producers-stopped --record-key counts={__name__}:{encode_hashed.__name__}"
    )
    shop.start()
    send(4)
    send(2)
    counts = dict(shop.read("totals"))
    assert counts == {str(number): 3 for number in range(60)}, counts


def encode_long(number):
    return number.to_bytes(8)


def encode_without_prefix(number):
    return encode_long(number)[5:]


@follows()
def stale_producer_hashes_whole_keys(shop):
    _split_behind_a_stale_producer(shop, encode_long)


@follows()
def stale_producer_omits_schema_ids(shop):
    _split_behind_a_stale_producer(shop, encode_without_prefix)
