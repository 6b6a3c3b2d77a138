"""Adds the scenarios in which dead letters outlast their topics to those of `topic_patterns`."""

from __future__ import annotations

from functools import partial

from simulation import topic_patterns
from simulation.advice.restores import save
from simulation.advice.shop import CARDS
from simulation.advice.upgrades import CUTOVER, FINISH
from simulation.topic_patterns import (
    JOIN_S,
    REPLAY,
    RESET,
    SCENARIOS,
    add_topic,
    balances,
    expect_balances,
    fail_on_a_refund,
    reject_negative,
    scenario,
    state_losses,
)

EARLIER_TOPIC = "1 record (0:0) could count twice: pay.de was recreated"


@scenario
def a_dead_letter_outlasts_its_topic(shop):
    state_losses(shop)
    shop.deploy(partial(reject_negative, pattern="pay"))
    add_topic(shop, "pay.de")
    fail_on_a_refund(shop)
    restore = save(shop)
    shop.recreate("pay.de")
    for _ in range(2):
        shop.pay("pay.de")
    shop.stop(shop.start())
    messages = shop.run("reset MODULE:APP --accept lost_input")
    assert "dead-letter record" not in messages, messages
    assert "pay.de was deleted or recreated" in messages, messages
    assert "--drop pay.de" in shop.run(restore, 4)
    shop.run(f"{restore} --offset pay.de:0=0 --offset pay.de:1=0")
    shop.deploy(balances)
    shop.start()
    assert EARLIER_TOPIC in shop.run(f"{REPLAY} --execute", 1)
    shop.run(f"{REPLAY} --execute --accept repeated_input --accept superseded")
    expect_balances(shop)


@scenario
def only_dead_letters_of_the_present_topic_are_reprocessed(shop):
    shop.deploy(reject_negative)
    add_topic(shop, "pay.de")
    fail_on_a_refund(shop)
    shop.recreate("pay.de")
    shop.run(RESET)
    for _ in range(2):
        shop.pay("pay.de")
    fail_on_a_refund(shop)
    assert "1 dead-letter record can no longer" in shop.run("reset MODULE:APP --accept lost_input")


def skip_only_the_original(shop, *, when):
    """A standby must not skip the payment that has the offset of an earlier topic's dead letter."""
    shop.deploy(partial(reject_negative, pattern="pay"))
    shop.expected -= add_topic(shop, "pay.de")
    shop.kafka.append("pay.de", b"card0", b"-1")
    shop.kafka.append("payments", b"card0", b"-1")  # This one must still be skipped.
    old, version, predecessor = shop.start(), 2, "shop"
    if when == "retired":
        shop.deploy(balances, 2, upgrade_from="shop")
        new = shop.start(shop.add_machine(2))
        shop.sleep(JOIN_S)
        shop.run(CUTOVER)
        shop.stop(old)
        shop.run(f"{FINISH} --accept", on=new)
        version, predecessor = 3, "shop-v2"
    if when == "shadow":
        shop.deploy(balances, 2, upgrade_from="shop", rebuild=["balance"])
        shop.start(shop.add_machine(2))
        shop.sleep(JOIN_S)
        shop.expected.update(dict.fromkeys(CARDS, 10))
    shop.recreate("pay.de")
    for _ in range(2):
        shop.pay("pay.de")
    shop.sleep(JOIN_S)
    if when != "shadow":
        shop.deploy(balances, version, upgrade_from=predecessor, rebuild=["balance"])
        shop.start(shop.add_machine(version))
        shop.sleep(JOIN_S)
    # A rebuilt table differs from the active one by the records of the deleted topic.
    shop.run(CUTOVER if when == "shadow" else f"{CUTOVER} --accept")
    shop.sleep(3)
    shop.expect_exact()


for _when in ("rebuild", "shadow", "retired"):
    SCENARIOS[f"skip_only_the_original_{_when}"] = partial(skip_only_the_original, when=_when)


@scenario
def a_standby_awaits_the_active_version_after_a_recreation(shop):
    state_losses(shop)
    shop.deploy(partial(reject_negative, pattern="pay"))
    add_topic(shop, "pay.de")
    old = shop.start()
    shop.deploy(balances, 2, upgrade_from="shop", rebuild=["balance"])
    new = shop.start(shop.add_machine(2))
    shop.sleep(JOIN_S)
    shop.stop(old)
    shop.pay()
    shop.recreate("pay.de")
    shop.kafka.append("pay.de", b"card0", b"-1")
    shop.sleep(JOIN_S)
    shop.start(old)
    shop.sleep(JOIN_S)
    shop.run(CUTOVER, on=new)
    shop.sleep(3)
    shop.expect_exact()


@scenario
def a_refilled_topic_has_the_originals(shop):
    state_losses(shop)
    shop.deploy(partial(reject_negative, pattern="pay"))
    shop.kafka.create_topic("pay.de", 2)
    fail_on_a_refund(shop)
    shop.recreate("pay.de")
    shop.kafka.append("pay.de", b"card0", b"-1")
    assert "1 dead-letter record can no longer" in shop.run("reset MODULE:APP --accept lost_input")
    shop.stop(shop.start())
    assert "2 dead-letter records can no longer" in shop.run("reset MODULE:APP --accept lost_input")


def refill(shop, *, command, refund):
    """The refund must count once, whether or not the new topic has it, and wherever it is."""
    shop.deploy(reject_negative)
    shop.kafka.create_topic("pay.de", 2)
    shop.stop(shop.start())
    restore = f"{save(shop)} --offset pay.de:0=0 --offset pay.de:1=0"
    fail_on_a_refund(shop)
    (original,) = shop.kafka.records("pay.de")
    shop.deploy(partial(balances, names=["payments", "pay.de"]))
    shop.recreate("pay.de")
    if refund != "in place":
        shop.pay("pay.de")
    if refund != "absent":
        at_ms = original.timestamp_ms if refund == "mirrored" else None
        shop.kafka.append("pay.de", b"card0", b"-1", timestamp_ms=at_ms)
    shop.run(restore if command == "restore" else RESET)
    if command == "second reset":
        shop.stop(shop.start())
        shop.run(RESET)
    shop.start()
    is_uncertain = refund in ("absent", "resent")
    assert (EARLIER_TOPIC in shop.run(f"{REPLAY} --execute", int(is_uncertain))) == is_uncertain
    if refund == "absent":
        shop.run(f"{REPLAY} --execute --accept repeated_input --accept superseded")
    expect_balances(shop)


for _command in ("reset", "second reset", "restore"):
    for _refund in ("absent", "in place", "mirrored", "resent"):
        SCENARIOS[f"refill_{_command}_{_refund}"] = partial(
            refill, command=_command, refund=_refund
        )


def refill_with_a_refund(shop, original, refund):
    shop.recreate("pay.de")
    if refund == "resent":
        shop.pay("pay.de")
    at_ms = original.timestamp_ms if refund == "mirrored" else None
    shop.kafka.append("pay.de", b"card0", b"-1", timestamp_ms=at_ms)


def replay_after_a_refill(shop, *, refund):
    """Without a reset, only the replay can tell. Dead letters of the new topic are replayed."""
    state_losses(shop)
    shop.deploy(partial(reject_negative, pattern="pay"))
    shop.kafka.create_topic("pay.de", 2)
    fail_on_a_refund(shop)
    assert "recreated" not in shop.run(REPLAY)
    refill_with_a_refund(shop, *shop.kafka.records("pay.de"), refund)
    assert EARLIER_TOPIC in shop.run(REPLAY, 1)
    shop.stop(shop.start())
    newest = shop.kafka.records("shop-dead-letter")[-1]
    assert "recreated" not in shop.run(f"dlq replay MODULE:APP 0:{newest.offset}")
    messages = shop.run(f"{REPLAY} --execute", 1)
    assert all(e in messages for e in (EARLIER_TOPIC, "twice", "onceflow dlq discard")), messages
    assert "1 replayed" in messages, messages


def refill_after_a_replay(shop, *, command, refund):
    """The copy was deleted with its topic, so the refund counts once, also in a later rebuild."""
    shop.deploy(reject_negative)
    shop.kafka.create_topic("pay.de", 2)
    shop.stop(shop.start())
    restore = f"{save(shop)} --offset pay.de:0=0 --offset pay.de:1=0"
    fail_on_a_refund(shop)
    shop.deploy(fixed := partial(balances, names=["payments", "pay.de"]))
    shop.run(f"{REPLAY} --execute")
    shop.stop(shop.start())
    refill_with_a_refund(shop, shop.kafka.records("pay.de")[0], refund)
    assert "dead-letter" not in shop.run(restore if command == "restore" else RESET)
    if command == "second reset":
        shop.stop(shop.start())
        shop.run(RESET)
    shop.start()
    shop.expect_exact()
    shop.deploy(fixed, 2, upgrade_from="shop", rebuild=["balance"])
    shop.start(shop.add_machine(2))
    shop.sleep(JOIN_S)
    shop.run(CUTOVER)
    shop.sleep(3)
    shop.expect_exact()


for _refund in ("in place", "mirrored", "resent"):
    SCENARIOS[f"replay_after_a_refill_{_refund}"] = partial(replay_after_a_refill, refund=_refund)
for _command in ("reset", "second reset", "restore"):
    for _refund in ("in place", "mirrored"):
        SCENARIOS[f"refill_after_a_replay_{_command}_{_refund}"] = partial(
            refill_after_a_replay, command=_command, refund=_refund
        )


def mirror_after_a_replay(shop, *, has_original):
    shop.deploy(reject_negative)
    shop.kafka.create_topic("pay.de", 2)
    fail_on_a_refund(shop)
    shop.run("dlq replay MODULE:APP --all --execute")
    records = shop.kafka.records("pay.de")
    shop.recreate("pay.de")
    shop.pay("pay.de")
    for each in records if has_original else records[1:]:
        shop.kafka.append(
            "pay.de", each.key, each.value, timestamp_ms=each.timestamp_ms, headers=each.headers
        )
    assert ("would count twice" in shop.run(RESET, 4 if has_original else 0)) == has_original


for _has_original in (False, True):
    SCENARIOS[f"mirror_after_a_replay_{_has_original}"] = partial(
        mirror_after_a_replay, has_original=_has_original
    )


def repair_a_standby(shop, *, then):
    """A cutover must not take an offset of the new topic for that of a replayed copy."""
    state_losses(shop)
    add_topic(shop, "pay.de")
    shop.start()
    upgrade = {"version": 2, "upgrade_from": "shop", "rebuild": ["balance"]}
    shop.deploy(partial(reject_negative, pattern="pay"), **upgrade)
    shop.kafka.append("pay.de", b"card0", b"-1")
    shop.start(shop.add_machine(2))
    shop.sleep(JOIN_S)
    shop.stop()
    shop.deploy(balances, **upgrade)
    shop.run("dlq replay MODULE:APP --all --execute")
    if then != "overtaken":
        shop.stop(shop.start())
    if then == "deleted":
        shop.kafka.delete_topic("pay.de")
    elif then != "kept":
        shop.recreate("pay.de")
    for _ in range(3 if then == "overtaken" else 0):
        shop.pay("pay.de")
    shop.start()
    shop.sleep(2 * JOIN_S)
    if then == "overtaken":  # Only here does the state lack the refund.
        assert "Entries that differ from shop: 1" in shop.run("upgrade cutover MODULE:APP", 4)
        messages = shop.output
    else:
        messages = shop.run(CUTOVER)
        shop.expected["card0"] -= 1
        shop.expect_exact()
    assert ("deleted or recreated after the replay" in messages) == (then != "kept"), messages
    assert "dlq replay" not in messages, messages


for _then in ("kept", "deleted", "recreated", "overtaken"):
    SCENARIOS[f"repair_a_standby_{_then}"] = partial(repair_a_standby, then=_then)


def run_scenario(case: list) -> None:
    """Run a scenario of either module. A subprocess knows these only if it imports this one."""
    topic_patterns.run_scenario(case)
