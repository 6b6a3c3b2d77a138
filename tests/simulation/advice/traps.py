"""Commands that would give wrong results say so beforehand, and harmless ones do not."""

from __future__ import annotations

import json
import os
from functools import partial

from simulation.advice.imports import JAVA, export, read_clock, read_entries
from simulation.advice.shop import CARDS, balances, fail, follows, topic
from simulation.advice.upgrades import CUTOVER, ROLLBACK


def warns(shop, command, phrase):
    """Return whether a dry run has a warning, which its text and its JSON must agree on."""
    said = shop.run(f"{command.replace(' --execute', '')} -o json")
    found = any(phrase in each for each in json.loads(shop.output)["warnings"])
    assert command.startswith("upgrade") or not phrase or found == (phrase in said)
    return found


def refuses(shop, command, phrase):
    """Return whether a dry run is refused. If so, it must be for this reason."""
    command = command.replace(" --execute", "")
    if is_refused := bool(shop.try_to_run(command)[0]):
        assert phrase in shop.run(command, 4)
    return is_refused


def relay_by_name(app, *, is_followed=False):
    """Only a worker can observe where this application sends."""

    @app.agent(topic(app, "payments"), name="forward")
    async def forward(stream):
        async for event in stream.events():
            await event.forward("stisoped"[::-1])

    if is_followed:
        app.Table("last").follow(topic(app, "deposits"))
    else:
        balances(app, inputs=["deposits"])


@follows()
def reset_without_at_end(shop):
    shop.deploy(relay_by_name)
    shop.work()
    assert "deposits" in shop.run("reset MODULE:APP --execute")
    shop.stop(shop.start())
    assert dict(shop.read("totals")) == shop.expected
    shop.pay("deposits")
    assert refuses(shop, "reset MODULE:APP", "add --at-end deposits")
    for harmless in ("--at-end deposits", "--to latest"):
        assert not refuses(shop, f"reset MODULE:APP {harmless}", "")
    shop.deploy(partial(relay_by_name, is_followed=True))
    assert not refuses(shop, "reset MODULE:APP", "")


@follows("between the original and the copy")
def reset_between_a_record_and_its_copy(shop):
    shop.deploy(partial(balances, accepts=fail, on_error="dead_letter"))
    shop.pay()
    shop.stop(shop.start())
    originals, phrase = shop.find_ends(), "between the original and the copy of 12 records"
    shop.deploy(balances)
    shop.run("dlq replay MODULE:APP --all --execute --accept superseded")
    assert not refuses(shop, "reset MODULE:APP --to kept", phrase)
    shop.stop(shop.start())
    between = " ".join(f"--offset {t}:{n}={end}" for (t, n), end in originals.items())
    assert refuses(shop, f"reset MODULE:APP {between}", f"{phrase} that")
    assert not refuses(shop, "reset MODULE:APP --to latest", phrase)
    assert not refuses(shop, "reset MODULE:APP --sent-back-skipped", phrase)
    for partition, end in originals.items():
        shop.kafka.delete_records(partition, end)
    assert not refuses(shop, "reset MODULE:APP --accept lost_input", phrase)
    assert refuses(
        shop, "reset MODULE:APP --sent-back-skipped --accept lost_input", "would never process"
    )
    shop.run(f"reset MODULE:APP {between} --execute --accept")
    shop.stop(shop.start())
    assert len(shop.read("totals")) == 2 * len(CARDS)  # Records from before the start count.


@follows("Check --to and --offset", "within seconds of --to")
def import_at_the_wrong_offset(shop):
    busy_ms = read_clock(shop) + 10_000
    shop.pay()
    shop.sleep(30)
    command, quiet_ms = f"{export(shop, shop.expected)} {JAVA}", read_clock(shop)
    os.utime(shop.simulation.directory / "balance.csv", (quiet_ms / 1000,) * 2)
    shop.sleep(30)
    lost = shop.pay()
    shop.sleep(30)
    late_ms = read_clock(shop)
    assert refuses(shop, f"{command} --to {busy_ms}", "within seconds of --to")
    assert refuses(shop, f"{command} --to {late_ms}", "newer than the file")
    assert not refuses(shop, f"{command} --to {quiet_ms}", "")
    shop.deploy(lambda app: (balances(app), count(app)))
    assert refuses(shop, f"{command} --to {quiet_ms}", "would lack them too: counts")
    assert not refuses(shop, f"{command} --to earliest", "")
    shop.deploy(balances)
    shop.run(f"{command} --to {late_ms} --accept skipped_input")
    shop.expected -= lost
    shop.work()


def count(app, step=1, *, skips_seen=False):
    counts, seen = app.Table("counts", default=int), app.Table("seen", default=int)

    async def count_all(stream):
        async for card, cents in stream.items():
            seen[f"{card} {cents}"] += 1
            counts[card] += step

    async def count_new(stream):
        async for card, cents in stream.items():
            if not seen.get(f"{card} {cents}"):
                seen[f"{card} {cents}"] = 1
                counts[card] += step

    app.agent(topic(app, "payments"), name="count")(count_new if skips_seen else count_all)


def list_harms(shop):
    shop.run("upgrade status MODULE:APP -o json")
    return json.loads(shop.output)["harms"]


def start_rebuild(shop, declare, rebuild, version=2):
    shop.deploy(declare, version, upgrade_from="shop", rebuild=rebuild)
    shop.start(shop.add_machine(version))
    shop.sleep(5)


@follows("Stop the new version, add")
def rebuild_with_carried_ids(shop):
    shop.deploy(declare := partial(count, skips_seen=True))
    shop.start()
    shop.pay()
    start_rebuild(shop, declare, ["counts"])
    error = shop.run(CUTOVER, 4)
    assert not read_entries(shop, "shop-v2-counts-changelog")
    shop.stop()
    shop.deploy(declare, 2, upgrade_from="shop", rebuild=["counts", "seen"])
    shop.follow(error, "reset")
    shop.start()
    assert "carried table" not in shop.run(CUTOVER)
    assert [*read_entries(shop, "shop-v2-counts-changelog").values()] == [b"1"] * len(CARDS)


def flag(app, limit):
    balance, large = app.Table("balance", default=int), app.Table("large", default=int)

    @app.agent(topic(app, "payments"), name="book")
    async def book(stream):
        async for card, cents in stream.items():
            total = balance[card] + cents
            balance[card] = total
            if cents > limit:
                large[card] += 1


@follows()
def rebuild_with_a_rule_that_nothing_meets(shop):
    shop.deploy(partial(flag, limit=0))
    shop.start()
    shop.pay()
    start_rebuild(shop, partial(flag, limit=1000), ["large"])
    shop.run(CUTOVER)
    assert not read_entries(shop, "shop-v2-large-changelog")


def convert(app, fee=0):
    rates = app.Table("rates").follow(topic(app, "deposits"))
    sums = app.Table("sums", default=int)

    @app.agent(topic(app, "payments"), name="convert")
    async def add(stream):
        async for card, cents in stream.items():
            sums[card] += cents * rates[card] + fee


@follows()
def rebuild_with_carried_prices(shop):
    def declare(app, fee=0):
        convert(app, fee)
        count(app, 1 + fee)

    shop.deploy(declare)
    shop.pay("deposits")
    shop.start()
    shop.pay()
    start_rebuild(shop, partial(declare, fee=1), ["sums", "counts"])
    # The rates have never changed, and the other carried table is only written.
    assert list_harms(shop) == []
    differing = {each["name"] for each in json.loads(shop.output)["tables"] if each["differing"]}
    assert differing == {"sums", "counts"}
    shop.pay("deposits")
    shop.sleep(3)
    assert list_harms(shop) == ["carried_reads"]
    assert "carried table rates" in shop.run(CUTOVER, 4)
    shop.run(f"{CUTOVER} --accept carried_reads")
    shop.pay()
    shop.pay("deposits")
    assert "shop computes sums from old records" in shop.run(ROLLBACK, 4)


def count_payments(app, *, is_regrouped=False):
    counts, payments = app.Table("counts", default=int), topic(app, "payments")
    if is_regrouped:
        payments = app.group_by(payments, str, name="amount")

    @app.agent(payments, name="count")
    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1


@follows("Then stop the new version, run")
def upgrade_carries_a_repartitioned_table(shop):
    regrouped = partial(count_payments, is_regrouped=True)
    shop.deploy(count_payments)
    shop.start()
    shop.pay()
    start_rebuild(shop, regrouped, [])
    error = shop.run(CUTOVER, 4)
    assert "Add counts to rebuild=" in error
    shop.stop()
    shop.deploy(regrouped, 2, upgrade_from="shop", rebuild=["counts"])
    shop.follow(error, "reset")
    shop.start()
    shop.run(CUTOVER)
