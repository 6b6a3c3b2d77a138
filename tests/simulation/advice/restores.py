"""The refusals of ``savepoint restore``, and restores whose offsets differ from the saved ones."""

from __future__ import annotations

import asyncio
import json
import re
from collections import Counter
from functools import partial

from msgspec import structs

from onceflow.decisions.order.sort_state import SORT_HEADER
from onceflow.kafka.cli_transaction_writer import CliTransactionWriter, OutgoingRecord
from onceflow.kafka.partitioner import partition_for
from onceflow.operate.savepoint import restore
from onceflow.operate.savepoint.manifest import decode_manifest, encode_manifest
from onceflow.operate.stopped_app import lockout
from simulation.advice.shop import (
    CARDS,
    CHANGELOG,
    CONFIG,
    PAYMENTS,
    balances,
    fail,
    follows,
    interrupt,
    topic,
)
from simulation.advice.upgrades import CUTOVER


def save(shop, name="monday"):
    """Create a savepoint, and return the command that restores it."""
    location = shop.simulation.directory / name
    shop.run(f"savepoint create MODULE:APP {location}")
    return f"savepoint restore MODULE:APP {location} --execute"


def refuse(shop, command):
    """Run a command that must change nothing, and return its error."""

    def observe():
        return [len(shop.kafka.records(e)) for e in (CHANGELOG, "shop-onceflow-positions")]

    before, error = observe(), shop.run(command, 4)
    assert observe() == before
    return error


def mirror(shop, records, name="payments"):
    shop.recreate(name)
    for each in records:
        shop.kafka.append(
            name, each.key, each.value, partition=each.partition, timestamp_ms=each.timestamp_ms
        )


def relay(app, *, is_internal=True, name="cards", **options):
    """Pass the payments through another topic, whose reader can be paused."""
    payments, balance = topic(app, "payments"), app.Table("balance", default=int)
    between, totals = topic(app, "deposits"), topic(app, "totals")
    accepts = options.pop("accepts", lambda _: True)

    async def forward(stream):
        async for key, value in stream.items():
            await between.send(key=key, value=value)

    async def book(stream):
        async for key, value in stream.items():
            accepts(value)
            balance[key] += value
            await totals.send(key=key, value=balance[key])

    if is_internal:
        between = app.group_by(payments, lambda _: "all", name=name)
    else:
        app.agent(payments, name="forward")(forward)
    app.agent(between, name="book", **options)(book)


def save_with_records_in_flight(shop):
    shop.start()
    shop.pay()
    shop.run("agent pause MODULE:APP book")
    shop.sleep(15)
    shop.pay()
    shop.stop()
    shop.run("agent resume MODULE:APP book")
    return save(shop)


def expect_total(shop, missing=0):
    """Check the single balance of a `relay` through an internal topic."""
    shop.start()
    shop.pay()
    shop.sleep(5)
    assert shop.read("totals")[-1] == ("all", shop.expected.total() - missing)
    shop.stop()


@follows("a restore has written only part", "unfinished onceflow restore")
def interrupted_restore(shop):
    shop.deploy(relay)
    command = save_with_records_in_flight(shop)
    expect_total(shop)
    for owner, step in (
        (restore, "_write_tables"),
        (lockout, "remove_stores"),
        (restore, "build_rescale_state"),
    ):
        shop.before(owner, step, interrupt)
        shop.run(command, 3)
        shop.fail_to_start()
    shop.kafka._broker.offsets["shop"].delete_all_offsets()
    shop.fail_to_start()
    for other in (
        "reset MODULE:APP --execute --keep-tables --to latest",
        "rescale MODULE:APP payments=4 --execute",
        "state set MODULE:APP balance all 7 --partition 0 --execute",
        f"savepoint create MODULE:APP {shop.simulation.directory / 'half'}",
    ):
        assert "restore" in refuse(shop, other)
    shop.run(f"{command} -o json")
    assert sum(each["in_flight"] for each in json.loads(shop.output)["offsets"]) == len(CARDS)
    expect_total(shop)


@follows("active members are", "has run meanwhile")
def rollback_on_another_machine(shop):
    shop.work()
    command = save(shop)
    shop.deploy(partial(balances, accepts=lambda event: event.key > "card5"))
    shop.start()
    shop.pay()
    shop.run(command, 4)
    shop.stop()
    shop.before(restore, "create_missing_topics", lambda: shop.stop(shop.start()))
    shop.run(command, 4)
    shop.run("state set MODULE:APP balance stray 7 --execute")
    shop.deploy(balances)
    assert "sent again to totals" in shop.run(command.removesuffix(" --execute"))
    shop.run(command, on=shop.add_machine())
    assert dict(shop.read(CHANGELOG))['"stray"'] is None
    shop.work()


@follows("the application has no table", "declare it as it was")
def restore_of_tables_that_do_not_fit(shop):
    shop.work()
    command = save(shop)
    shop.deploy(partial(balances, table="cents"))
    assert "--renamed NEW=balance" in refuse(shop, command)
    shop.run(f"{command} --renamed cents=balanse", 2)
    shop.run(f"{command} --renamed cents=balance")
    shop.work()
    shop.deploy(lambda app: (balances(app, table="cents"), app.Table("balance", default=list)))
    assert "--drop balance" in refuse(shop, command)
    shop.deploy(partial(balances, table="cents"))
    shop.run(f"{command} --drop balance --to latest")
    shop.expected = Counter()
    shop.work()


def _has_key(key, _headers):
    return bool(key)


def _select_payments(app, table):
    balance, totals = app.Table(table, default=int), topic(app, "totals")
    payments = app.topic("payments", key_type=str, value_serializer="json", select=_has_key)

    @app.agent(payments, name="payments")
    async def book(stream):
        async for card, cents in stream.items():
            balance[card] += cents
            await totals.send(key=card, value=balance[card])


@follows("declare its input as it was")
def restore_of_a_table_with_another_selection(shop):
    shop.work()
    command = save(shop)
    shop.deploy(partial(_select_payments, table="balance"))
    assert "--drop balance" in refuse(shop, command)
    shop.deploy(partial(_select_payments, table="cents"))
    shop.run(f"{command} --drop balance")
    shop.expected = Counter()
    shop.work()


@follows("which the application does not")
def restore_of_a_renamed_repartition_under_another_id(shop):
    shop.deploy(relay)
    command = save_with_records_in_flight(shop)
    shop.deploy(partial(relay, name="sum"), version=2)
    shop.worker = shop.add_machine(2)
    old = re.findall(r"--drop (\S+)\. ", refuse(shop, command))[0]
    new = old.replace("shop", "shop-v2").replace("cards", "sum")
    shop.run(f"{command} --renamed {new}={old}")
    expect_total(shop)


@follows("accept the gap with")
def restore_after_input_has_expired(shop):
    shop.work()
    command = save(shop)
    lost = shop.pay()
    shop.expected -= lost
    for partition, end in shop.find_ends().items():
        shop.kafka.delete_records(partition, end)
    shop.run(" ".join([command, *re.findall(r"--offset \S+=\d+", refuse(shop, command))]))
    shop.work()


@follows("is not the saved topic", "does not exist: mirror it", "partitions instead of")
def restore_on_a_mirror(shop):
    shop.work()
    expired = shop.find_ends()
    shop.work()
    older, lagging = save(shop), [*shop.kafka.records("payments")]
    shop.work()
    newer, records = save(shop, "tuesday"), shop.kafka.records("payments")
    shop.kafka.delete_topic("payments")
    refuse(shop, newer)
    shop.kafka.create_topic("payments", 3)
    refuse(shop, newer)
    mirror(shop, lagging)
    refuse(shop, newer)
    shop.run(older)
    mirror(shop, records * 2)
    assert "both offset" in refuse(shop, newer)
    shop.run(
        " ".join([newer, *(f"--offset {t}:{n}={e}" for (t, n), e in shop.find_ends().items())])
    )
    mirror(shop, [each for each in records if each.offset >= expired[PAYMENTS[each.partition]]])
    shop.run(older)
    shop.work()


@follows("both writes and reads", "stop it for good")
def restore_with_a_topic_between_agents(shop):
    for version in (1, 2):
        shop.deploy(partial(relay, is_internal=False), version)
    command = save_with_records_in_flight(shop)
    shop.run(command)
    shop.work()
    shop.run(command)  # All records since the cut are the application's own.
    shop.work()
    shop.expected -= shop.pay("deposits")
    assert "--at-end deposits" in refuse(shop, command)
    shop.run(command := f"{command} --at-end deposits")
    shop.work()
    shop.start()
    shop.run(command, 4, on=(copy := shop.add_machine(2)))
    shop.stop()
    shop.worker = copy
    shop.run(command)
    shop.work()


@follows()
def restore_with_dead_letters_on_both_sides_of_the_cut(shop):
    shop.deploy(partial(relay, accepts=fail, on_error="dead_letter"))
    shop.start()
    before = shop.pay()
    command = save(shop)
    shop.pay()
    shop.stop()
    shop.deploy(relay)
    shop.run("reset MODULE:APP --execute")  # It makes all dead letters obsolete.
    for _ in range(2):  # The second restore undoes the replay.
        shop.run(command)
        expect_total(shop, missing=before.total())
        shop.run("dlq replay MODULE:APP --all --execute --accept superseded")
        expect_total(shop)


@follows("only the records whose header")
def restore_with_replayed_input_from_both_sides_of_the_cut(shop):
    shop.deploy(partial(balances, accepts=fail, on_error="dead_letter"))
    shop.start()
    shop.pay()
    command = save(shop)
    shop.pay()
    shop.stop()
    shop.run("dlq replay MODULE:APP --all --execute --accept superseded")
    [(queue, first, last)] = re.findall(r"(\S+)/N for N from (\d+) to (\d+)", refuse(shop, command))
    tags = {f"{queue}/{n}".encode() for n in range(int(first), int(last) + 1)}
    shop.deploy(
        partial(balances, accepts=lambda event: event.headers.get("onceflow-replay-of") not in tags)
    )
    assert f"{queue}/N" in shop.run(f"{command} --sent-back-skipped")
    shop.work()


@follows("would undo their replay")
def restore_after_a_replay_from_a_removed_version(shop):
    shop.deploy(partial(relay, accepts=fail, on_error="dead_letter"))
    old = shop.start()
    shop.pay()
    shop.deploy(relay, 2, upgrade_from="shop")
    shop.start(shop.add_machine(2))
    shop.run(CUTOVER)
    shop.stop(old)
    before = save(shop)
    shop.run("dlq replay MODULE:APP --of shop --all --execute --accept superseded")
    after = save(shop, "tuesday")
    shop.run("upgrade finish MODULE:APP --execute")
    shop.stop()
    assert "use a later savepoint" in refuse(shop, before)
    shop.run(after)
    expect_total(shop)


@follows()
def restore_in_key_order_and_then_a_rescale(shop):
    shop.deploy(partial(balances, concurrency=20, in_order="key"))
    shop.work()
    command = save(shop)
    shop.work()
    shop.run(command)
    shop.work()
    shop.run(
        "rescale MODULE:APP payments=4 --producers-stopped --record-key balance=same --execute"
    )
    shop.work()


@follows()
def restore_of_an_outer_join_whose_offsets_repeat(shop):
    def declare(app):
        totals = topic(app, "totals")

        @app.agent(
            app.join(
                topic(app, "payments"), topic(app, "deposits"), within=(0, 150), grace=1, how="left"
            )
        )
        async def report(pairs):
            async for key, (payment, deposit) in pairs.items():
                await totals.send(key=key, value=payment + (deposit or 0))

    shop.deploy(declare)
    shop.start()
    shop.pay()
    shop.pay()
    shop.stop()
    command = save(shop)
    mirror(shop, [each for each in shop.kafka.records("payments") if each.value == b"100"])
    shop.run(command)
    shop.start()
    shop.pay()
    shop.kafka.append("deposits", b"card0", b"1")
    shop.sleep(240)
    expected = [(card, cents + (card == "card0")) for card in CARDS for cents in (10, 100, 1000)]
    assert sorted(shop.read("totals")) == sorted(expected), shop.read("totals")


@follows()
def restore_of_sorted_records_whose_source_has_lower_offsets(shop):
    def pay(amounts):
        for cents in amounts:
            shop.kafka.append("payments", b"card0", b"%d" % cents, timestamp_ms=at_ms)
        shop.sleep(3)

    shop.deploy(partial(relay, order="time"))
    shop.start()
    shop.run("agent pause MODULE:APP book")
    shop.sleep(15)
    at_ms = shop.kafka.records("shop-onceflow-positions")[-1].timestamp_ms + 20_000
    pay(range(10))
    shop.stop()
    command = save(shop)
    mirror(shop, shop.kafka.records("payments")[-2:])
    pay(range(10, 20))
    shop.run(command)
    shop.stop(shop.start())
    [between] = [each for each in shop.kafka.topics() if each.endswith("-repartition")]
    keys = [dict(each.headers)[SORT_HEADER] for each in shop.kafka.records(between)[-20:]]
    assert keys == sorted(keys)
    shop.run("agent resume MODULE:APP book")
    shop.start()
    assert shop.read("totals") == [("all", sum(range(n + 1))) for n in range(20)], shop.read(
        "totals"
    )


@follows("use a savepoint from after")
def restore_after_a_rescale(shop):
    shop.work()
    older = save(shop)
    shop.kafka.add_partitions("payments", 3)
    shop.follow(shop.fail_to_start(), "rescale", "--record-key balance=same --producers-stopped")
    shop.work()
    refuse(shop, older)
    newer = save(shop, "tuesday")
    shop.deploy(balances, 2)
    for worker in (shop.worker, shop.add_machine(2)):
        shop.worker = worker
        shop.run(newer)
        shop.work()
    latest, key = (
        save(shop, "wednesday"),
        next(e for e in map(str.encode, CARDS) if partition_for(e, 3) == 2),
    )
    shop.kafka.append("payments", key, b"7", partition=partition_for(key, 2))
    shop.expected[key.decode()] += 7
    shop.work()
    assert "would count twice" in refuse(shop, latest)
    shop.deploy(balances, 3)
    shop.worker = shop.add_machine(3)
    shop.run(latest)
    shop.work()


@follows("keeps a copy of the tables", "is not the active version", "would start as a new version")
def restore_across_an_upgrade(shop):
    shop.work()
    command, old = save(shop), shop.worker
    shop.deploy(balances, 2, upgrade_from="shop")
    shop.run(command, 4, on=(new := shop.add_machine(2)))
    shop.start(old)
    shop.start(new)
    shop.run(CUTOVER)
    shop.expect_exact()
    for worker in (old, new):
        shop.stop(worker)
        shop.run(command, 4, on=worker)
    shop.run("upgrade finish MODULE:APP --execute")
    shop.run(command)
    shop.work()


@follows("so its workers cannot start")
def restore_into_a_standby_whose_active_version_is_gone(shop):
    shop.work()
    command = save(shop)
    shop.deploy(balances, 2, upgrade_from="shop")
    shop.stop(shop.start(shop.add_machine(2)))
    shop.kafka.delete_topic("shop-onceflow-positions")
    for settings in ({}, {"upgrade_from": "shop"}):
        shop.deploy(balances, 2, **settings)
        assert "another id" in shop.run(command, 4)
    shop.deploy(balances, 3)
    shop.worker = shop.add_machine(3)
    shop.run(command)
    shop.work()


@follows()
def restore_of_a_deleted_changelog(shop):
    shop.work()
    command = save(shop)
    shop.work()
    shop.kafka.delete_topic(CHANGELOG)
    shop.run(command)
    shop.work()


@follows("belongs to shop")
def restore_of_global_tables_with_named_changelogs(shop):
    def declare(app):
        options = {"partitions": 2, "recovery_buffer_size": 1, "default": int}
        own = app.GlobalTable("own", changelog_topic=app.topic("owned"), **options)
        rates = app.GlobalTable("rates", changelog_topic=app.topic("rates"), **options)

        @app.agent(topic(app, "payments"), name="payments")
        async def book(stream):
            async for key, value in stream.items():
                own[key] += value * rates["eur"]

    for version, name in enumerate(("owned", "rates"), 1):
        shop.kafka.create_topic(name, 2, {"cleanup.policy": "compact"})
        shop.deploy(declare, version)
    shop.kafka.append("rates", b'"eur"', b"1")
    shop.start()
    shop.pay()
    command = save(shop)
    shop.kafka.append("rates", b'"eur"', b"2")
    shop.pay()
    shop.stop()
    shop.run(command, 4, on=shop.add_machine(2))
    shop.run(command)
    assert {*dict(shop.read("owned")).values()} == {10}
    assert shop.read("rates") == [('"eur"', 1), ('"eur"', 2)]


@follows("resent would count twice")
def restore_on_a_cluster_with_replayed_copies_but_no_receipts(shop):
    shop.work()
    command, path = save(shop), shop.simulation.directory / "monday" / "manifest.json"
    path.write_bytes(
        encode_manifest(structs.replace(decode_manifest(path.read_bytes()), cluster_id="lost"))
    )
    shop.deploy(partial(balances, accepts=fail, on_error="dead_letter"))
    shop.pay()
    shop.stop(shop.start())
    shop.run("dlq replay MODULE:APP --all --execute --accept superseded")
    for name in [each for each in shop.kafka.topics() if each.startswith("shop-")]:
        shop.kafka.delete_topic(name)
    refuse(shop, command)
    shop.deploy(partial(balances, accepts=lambda event: "onceflow-replay-of" not in event.headers))
    shop.run(f"{command} --sent-back-skipped")
    shop.work()


@follows("is damaged")
def restore_of_a_damaged_savepoint(shop):
    shop.work()
    command = save(shop)
    path = shop.simulation.directory / "monday/tables/balance/1.parquet"
    path.write_bytes(path.read_bytes()[:-1])
    refuse(shop, command)
    shop.work()


@follows()
def restore_of_a_mirrored_table_whose_load_ended_with_a_transaction_marker(shop):
    def declare(app):
        rates, totals = app.Table("rates").follow(topic(app, "deposits")), topic(app, "totals")

        @app.agent(topic(app, "payments"))
        async def convert(stream):
            async for key, value in stream.items():
                await totals.send(key=key, value=value * rates[key])

    with CliTransactionWriter(CONFIG, "rates") as writer:
        writer.take_over()
        writer.write(OutgoingRecord("deposits", None, each.encode(), b"2") for each in CARDS)
    shop.deploy(declare)
    shop.stop(shop.start())
    command = save(shop)
    shop.kafka.append("deposits", b"card0", b"3")
    mirror(shop, shop.kafka.records("deposits"), "deposits")
    shop.run(command)
    shop.pay()
    shop.start()
    assert dict(shop.read("totals")) == dict.fromkeys(CARDS, 20) | {"card0": 30}


@follows()
def restore_of_a_renamed_agent_in_key_order(shop):
    def declare(app, name, call_s):
        balance, totals = app.Table("balance", default=int), topic(app, "totals")

        @app.agent(topic(app, "payments"), name=name, concurrency=20, in_order="key")
        async def book(stream):
            async for card, cents in stream.items():
                await asyncio.sleep(call_s)
                balance[card] += cents
                await totals.send(key=card, value=balance[card])

    shop.deploy(partial(declare, name="bank.book", call_s=3600))
    shop.start()
    shop.pay()
    command = save(shop)
    shop.stop()
    shop.deploy(partial(declare, name="bank.post", call_s=0))
    refuse(shop, command)
    assert "bank.post" in shop.run(f"{command} --renamed post=book", 2)
    shop.run(f"{command} --renamed bank.post=bank.book")
    shop.work()


@follows("forwarded since the cut")
def restore_after_a_reset_has_forwarded_records(shop):
    shop.work()
    options = "--producers-stopped --record-key balance=same --execute"
    shop.run(f"rescale MODULE:APP payments=4 {options}")
    shop.work()
    before = save(shop)
    shop.run("reset MODULE:APP --execute --accept reordered_input")
    shop.work()
    refuse(shop, before)
    shop.run(save(shop, "tuesday"))
    shop.work()


@follows()
def refused_savepoint_in_key_order_writes_nothing(shop):
    shop.deploy(partial(balances, concurrency=20, in_order="key"))
    shop.work()
    shop.pay()
    options = "--producers-stopped --record-key balance=same --execute"
    shop.run(f"rescale MODULE:APP payments=3 {options}")
    error = refuse(shop, f"savepoint create MODULE:APP {shop.simulation.directory / 'monday'}")
    assert "a rescale has moved" in error


@follows()
def restore_after_a_reset_has_dead_lettered_records_again(shop):
    shop.deploy(partial(balances, accepts=fail, on_error="dead_letter"))
    shop.pay()
    shop.stop(shop.start())
    command = save(shop)
    shop.run("reset MODULE:APP --execute")
    shop.stop(shop.start())
    shop.run(command)
    shop.deploy(balances)
    shop.run("dlq replay MODULE:APP --all --execute --accept superseded")
    shop.work()
