"""``onceflow state import``: its advice, and what workers make of the imported entries."""

from __future__ import annotations

import json
import os
import zlib
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from functools import partial
from uuid import UUID

from onceflow.engine.context.worker_context import get_stored_facts
from onceflow.engine.metadata.stored_facts import StoredFacts
from onceflow.environment import env
from onceflow.operate.state.changelog_writer import ChangelogRowWriter
from onceflow.operate.state_import import table_import
from onceflow.operate.stopped_app import lockout
from simulation.advice.refusals import CORRECT, RESET
from simulation.advice.shop import CARDS, CHANGELOG, balances, follows, interrupt, topic

OPENING = {card: 1 + n for n, card in enumerate(CARDS)}
JAVA = "--partitioner murmur2"


def export(shop, rows, table="balance", header="card,cents"):
    """Write a CSV file, and return the command that imports it."""
    path = shop.simulation.directory / f"{table}.csv"
    pairs = rows.items() if isinstance(rows, dict) else rows
    path.write_text("\n".join([header, *(",".join(map(str, each)) for each in pairs)]))
    os.utime(path, (env.time(),) * 2)
    return f"state import MODULE:APP {table} {path} --key card --execute"


def read_clock(shop):
    """Return a time around which no record arrives."""
    shop.sleep(11)
    now_ms = int(env.time() * 1000)
    shop.sleep(11)
    return now_ms


def read_entries(shop, changelog=CHANGELOG):
    found = {(each.partition, each.key): each.value for each in shop.kafka.records(changelog)}
    return {place: row for place, row in found.items() if row is not None}


@follows("records are waiting in")
def import_before_the_first_start(shop):
    apps = []
    shop.deploy(lambda app: (apps.append(app), balances(app)))
    shop.expected.update(OPENING)
    shop.pay()
    command, exported_ms = export(shop, shop.expected), read_clock(shop)
    shop.pay()
    topics = {*shop.kafka.topics()}
    shop.run(command, 4)
    for moving in ("latest", "15m", "2999-01-01T00:00:00Z", 6000):
        assert "not a fixed time" in shop.run(f"{command} --to {moving}", 2)
    shop.run(f"{command.removesuffix('--execute')} --to {exported_ms // 1000} -o json")
    assert json.loads(shop.output)["entries"]["added"] == len(CARDS)
    assert {*shop.kafka.topics()} == topics
    for _ in range(2):
        shop.run(f"{command} --to {exported_ms}")
    shop.work()
    assert get_stored_facts(apps[-1]) == StoredFacts()


@follows("already has other entries", "not at the position where the file ends")
def import_into_existing_state(shop):
    shop.work()
    old, exported_ms = dict(shop.expected), read_clock(shop)
    shop.run(command := export(shop, {"card0": 7}), 4)
    shop.run(f"{command} --existing merge")
    shop.expected["card0"] = 7
    shop.start()
    shop.expect_exact()
    assert "stop all workers" in shop.run(f"{command} --existing replace", 4)
    shop.stop()
    shop.expected.clear()
    shop.expected["card0"] = 7
    shop.pay()
    shop.run(f"{export(shop, {'card0': 7})} --existing replace --to kept")
    shop.work()
    command = f"{export(shop, old)} --existing replace --to {exported_ms}"
    shop.follow(shop.run(command, 4), "reset", TIME=exported_ms)
    shop.run(command)
    shop.expected.clear()
    for card, cents in shop.read("payments"):
        shop.expected[card] += cents
    shop.work()


@follows("unfinished onceflow import", "an import has written only part", "is unfinished: run that")
def interrupted_import(shop):
    shop.deploy(lambda app: (balances(app), balances(app, table="saved", inputs=["deposits"])))
    command, other = (f"{export(shop, OPENING, name)} {JAVA}" for name in ("balance", "saved"))
    interrupt_next_write = partial(shop.before, ChangelogRowWriter, "merge", interrupt)
    for step in (
        (lockout.GuardedWriter, "write", interrupt),
        (ChangelogRowWriter, "merge", interrupt_next_write),
    ):
        shop.before(*step)
        shop.run(command, 3)
        shop.fail_to_start()
    assert 0 < len(read_entries(shop)) < len(CARDS)
    shop.run(other, 4)
    shop.run("reset MODULE:APP --keep-tables --to kept --execute", 4)
    shop.run(command)
    shop.run(other)
    shop.expected.update(OPENING)
    shop.work()


@follows("changed while the file was read")
def worker_runs_during_an_import(shop):
    shop.work()
    command = f"{export(shop, {'card0': 7})} --existing merge"
    shop.before(table_import, "create_missing_topics", shop.work)
    shop.run(command, 4)
    shop.run(command)
    shop.expected["card0"] = 7
    shop.work()


@follows()
def import_for_librdkafka_producers(shop):
    command = f"{export(shop, OPENING)} --to kept"
    assert "too few keys" in shop.run(command, 2)
    for card in CARDS:
        shop.kafka.append("payments", key := card.encode(), b"100", partition=zlib.crc32(key) % 2)
    assert "fit --partitioner crc32" in shop.run(f"{command} {JAVA}", 2)
    shop.run(command)
    shop.stop(shop.start())
    assert dict(shop.read("totals")) == {card: n + 100 for card, n in OPENING.items()}
    shop.kafka.append("payments", None, b"1", partition=0)
    assert "the key None" in shop.run(f"{command} --partitioner crc32", 2)


def to_card(key):
    return f"card{key}"


@follows()
def import_of_bad_files(shop):
    shop.pay()
    shop.kafka.append("payments", b"007", b"1")
    topics = {*shop.kafka.topics()}
    for rows, cause in [
        ([*OPENING.items(), ("card1", 5)], "line 14: the key 'card1' is already in line 3"),
        ({**OPENING, "x": "1.5"}, "line 14: in 'cents', '1.5' is not a whole number"),
        ({"x" * 1_000_000: 1}, "line 2: 'xxx"),
        ({**OPENING, "7": 1}, "b'007' is not in the file, which has b'7'"),
        ({"1": 1}, "none of the 13 newest"),
        ({**OPENING, "Total": 78}, "line 14: the last row looks like a total"),
        ({}, "has no rows"),
    ]:
        assert cause in shop.run(f"{export(shop, rows)} --to kept", 2)
    assert {*shop.kafka.topics()} == topics
    command = export(shop, dict.fromkeys(range(len(CARDS)), 1))
    shop.run(f"{command} --to kept --record-key {__name__}:to_card")
    places = {(each.partition, b'"%b"' % each.key[4:]) for each in shop.kafka.records("payments")}
    assert {*read_entries(shop)} < places


@dataclass
class Payment:
    account: str
    cents: int


async def fetch_account(payment):
    return payment["account"]


def declare_ways_to_a_key(app):
    """Declare tables whose keys are those of the records, a field, or a function's result."""

    def book(name, source, key, **options):
        table = app.Table(name, default=int, key_type=str, **options)

        async def write(stream):
            async for event in stream.events():
                table[key(event)] += 1

        app.agent(source, name=name)(write)

    single, payments = app.topic("single", key_type=str), topic(app, "payments")
    book("by_key", single, lambda event: event.key, partitions=1)
    unkeyed = app.topic("unkeyed", key_type=str, value_type=Payment)
    book("by_field", unkeyed, lambda event: event.value.account, partitions=1)
    book("declared", app.group_by(payments, key="account", name="a"), lambda event: event.key)
    inline, lowered, awaited = (
        app.Table(name, default=int, key_type=str) for name in ("inline", "lowered", "awaited")
    )

    @app.agent(payments)
    async def by_lambda(stream):
        async for payment in stream.group_by(lambda each: each["account"], name="b"):
            inline[payment["account"]] += 1

    @app.agent(payments)
    async def by_lower_case(stream):
        async for payment in stream.group_by(lambda each: each["account"].lower(), name="c"):
            lowered[payment["account"].lower()] += 1

    @app.agent(payments)
    async def by_coroutine(stream):
        async for payment in stream.group_by(fetch_account, name="d"):
            awaited[payment["account"]] += 1


@follows()
def import_of_respelled_keys(shop):
    shop.deploy(declare_ways_to_a_key)
    accounts = [f"00{n}X" for n in range(400, 410)]
    for name in ("single", "unkeyed"):
        shop.kafka.create_topic(name, 1, {})
    for account in accounts:
        value = json.dumps({"account": account, "cents": int(account[:-1])}).encode()
        shop.kafka.append("single", account.encode(), b"1")
        shop.kafka.append("unkeyed", None, value)
        shop.kafka.append("payments", b"shop", value)

    def run(table, spell, code, options=""):
        rows = dict.fromkeys(map(spell, accounts), 1)
        return shop.run(f"{export(shop, rows, table)} --to kept {options}", code)

    for table in ("by_key", "by_field", "declared", "inline", "awaited"):
        error = run(table, lambda each: each.lstrip("0"), 2)
        assert "b'00400X' is not in the file" in error, (table, error)
        run(table, str, 0)
    assert "b'00400x' is not in the file" in run("lowered", str, 2)
    assert "none of the 10 newest" in run("lowered", "no{}".format, 2)
    run("lowered", str.lower, 0)
    assert "none of the 10 newest" in run("by_key", "no{}".format, 2, "--existing replace")
    run("by_key", "{}.0".format, 0, "--existing replace --record-key same")


@follows()
def import_of_text_keys_as_numbers(shop):
    def declare(app):
        table = app.Table("balance", default=int, partitions=1)

        @app.agent(app.topic("single", value_serializer="json"))
        async def book(stream):
            async for payment in stream.group_by(
                lambda each: each["account"], name="a", partitions=1
            ):
                table[payment["account"]] += 1

    shop.deploy(declare)
    shop.kafka.create_topic("single", 1, {})
    for account in ("007", "17"):
        shop.kafka.append("single", None, json.dumps({"account": account}).encode())
    for lost in ({7: 1, 17: 1}, {17: 1}):
        error = shop.run(f"{export(shop, lost)} --to kept --type card=int", 2)
        assert "the type str" in error, error
    assert "b'007' is not" in shop.run(f"{export(shop, {7: 1})} --to kept --type card=str", 2)
    command = f"{export(shop, {'007': 1, '17': 1})} --to kept"
    shop.run(f"{command} --type card=int --record-key same")
    shop.run(f"{command} --type card=str --existing replace")
    assert {key for _, key in read_entries(shop)} == {b'"007"', b'"17"'}


@follows()
def merge_of_respelled_keys(shop):
    shop.run(f"{export(shop, {'007': 1})} {JAVA}")
    merge = f"{JAVA} --existing merge"
    assert "The table's keys seem to differ" in shop.run(f"{export(shop, {'7': 2})} {merge}", 2)
    shop.pay()
    shop.run(f"{export(shop, {'007': 2})} {merge} --to kept")


@follows()
def merge_of_respelled_tuple_keys(shop):
    def declare(app):
        table = app.Table("balance", default=int, key_type=tuple[str, str], partitions=1)

        @app.agent(app.topic("single", value_serializer="json"))
        async def book(stream):
            async for region, account in stream:
                table[region, account] += 1

    def run(account, code):
        command = export(shop, [("eu", account, 1)], "balance", "card,account,n")
        return shop.run(f"{command} --key account --existing merge", code)

    shop.deploy(declare)
    shop.kafka.create_topic("single", 1, {})
    run("007", 0)
    assert "The table's keys seem to differ" in run("7", 2)
    run("008", 0)


@dataclass
class Account:
    cents: Decimal
    opened: date


def declare_every_kind(app):
    """Declare tables that differ in the types of their entries, or in the way to them."""

    def fill(table, source, **options):
        async def write(stream):
            async for key, n in stream.items():
                account = Account(Decimal(f"{n}.50"), date(2026, 1, n))
                table[key] = account if table.value_type else n

        app.agent(source, name=table.name, **options)(write)

    def counts(name, **options):
        return app.Table(name, default=int, **options)

    cards, grouped = topic(app, "payments"), counts("grouped")
    fill(app.Table("models", value_type=Account), cards)
    fill(counts("raw"), app.topic("deposits", value_serializer="json"))
    fill(counts("quoted"), app.topic("quoted", key_type=str, key_serializer="json"))
    fill(counts("uuids"), app.topic("uuids", key_type=UUID))
    fill(counts("expiring", ttl=86_400), cards)
    fill(app.GlobalTable("shared", default=int), cards)
    fill(counts("tuples"), app.group_by(cards, key=lambda n: ("a", n), name="pair"))
    fill(counts("unique"), app.deduplicate(cards, key=str, within=60, name="once"))
    fill(counts("ordered"), cards, concurrency=2, in_order="key")

    @app.agent(cards, name="regroup")
    async def regroup(stream):
        async for n in stream.group_by(lambda n: n * 7, name="sevens"):
            grouped[n * 7] = n


@follows()
def imported_entries_equal_those_of_agents(shop):
    shop.deploy(declare_every_kind)
    at_ms, numbers = read_clock(shop), OPENING.values()
    for name in ("quoted", "uuids"):
        shop.kafka.create_topic(name, 2, {})
    for card, n in OPENING.items():
        keys = {"payments": card, "deposits": card, "quoted": f'"{card}"', "uuids": UUID(int=n)}
        for name, key in keys.items():
            raw = str(key).encode()
            number = zlib.crc32(raw) % 2 if name == "payments" else None
            shop.kafka.append(name, raw, b"%d" % n, partition=number, timestamp_ms=at_ms)
    models = [(card, f"{n}.50", f"2026-01-{n:02}") for card, n in OPENING.items()]
    files = {
        "models": (models, "card,cents,opened", ""),
        "raw": (OPENING, "card,n", "--type card=bytes"),
        "uuids": ({UUID(int=n).hex.upper(): n for n in numbers}, "card,n", ""),
        "expiring": ([(*each, at_ms) for each in OPENING.items()], "card,n,at", "--time at"),
        "shared": (OPENING, "card,n", "--topic payments"),
        "tuples": (
            [("a", n, n) for n in numbers],
            "card,b,n",
            "--key b --type card=str --type b=int",
        ),
        "grouped": ({n * 7: n for n in numbers}, "card,n", "--type card=int"),
        **dict.fromkeys(("quoted", "unique", "ordered"), (OPENING, "card,n", "")),
    }
    for name in ("raw", "grouped"):
        assert "Add --type 'card=TYPE'" in shop.run(export(shop, OPENING, name), 2)
    commands = [f"{export(shop, e[0], name, e[1])} {e[2]} --to kept" for name, e in files.items()]
    for command in commands:
        shop.run(command)
    changelogs = [f"shop-{name}-changelog" for name in files]
    imported = {each: read_entries(shop, each) for each in changelogs}
    shop.start()
    shop.wait(lambda: all(len(shop.kafka.records(e)) == 2 * len(CARDS) for e in changelogs))
    shop.stop()
    for each in changelogs:
        assert read_entries(shop, each) == imported[each], each
    for command in commands:
        shop.run(f"{command} -o json")
        assert json.loads(shop.output)["entries"]["unchanged"] == len(CARDS), command


@follows()
def imported_entries_expire(shop):
    expired = []

    def declare(app):
        table = app.Table("balance", default=int, ttl=40, on_expire=lambda *e: expired.append(e))

        @app.agent(topic(app, "payments"))
        async def read(stream):
            async for event in stream.events():
                table.get(event.key)

    shop.deploy(declare)
    shop.pay()
    shop.run(f"{export(shop, OPENING)} --to kept")
    shop.start()
    assert not expired
    shop.sleep(45)
    shop.pay()
    assert sorted(expired) == sorted(OPENING.items()), expired


@follows()
def second_import_keeps_the_offsets_of_the_first(shop):
    def declare(app):
        balances(app, concurrency=5, in_order="key")
        counts = app.Table("counts", default=int)

        @app.agent(topic(app, "payments"))
        async def count(stream):
            async for event in stream.events():
                counts[event.key] += 1

    shop.deploy(declare)
    shop.pay()
    exported_ms = read_clock(shop)
    shop.run(f"{export(shop, shop.expected)} --to {exported_ms} --accept unfilled_tables")
    shop.run(f"{export(shop, OPENING, 'counts')} --to earliest", 4)
    shop.run(f"{export(shop, OPENING, 'counts')} --to {exported_ms}")
    shop.work()
    assert "sent again to totals" in shop.run("reset MODULE:APP --to earliest --accept lost_input")


def _expect_reset_to_be_refused(shop):
    assert "imported or edited" in shop.run(RESET, 4)
    shop.work()
    shop.run(f"{RESET} --accept lost_input")
    shop.run(RESET)


@follows()
def reset_would_erase_imported_entries(shop):
    shop.run(f"{export(shop, OPENING)} {JAVA} --to earliest")
    shop.expected.update(OPENING)
    _expect_reset_to_be_refused(shop)


@follows()
def reset_would_erase_an_edit(shop):
    shop.work()
    shop.run(CORRECT)
    shop.expected["card0"] = 7
    _expect_reset_to_be_refused(shop)
