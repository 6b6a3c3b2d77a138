"""Upgrades, bounded runs and state commands on a table with a TTL, for `test_ttl_operations`."""

from __future__ import annotations

import asyncio
import json
from unittest.mock import patch

from onceflow.decisions.event_time.end_of_input import WorkerExitCondition
from onceflow.engine.punctuation import window_closing
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.tables.row_decoders import RowFilter
from onceflow.operate.state.table_reader import find_table_changelog, read_state_from_changelog
from onceflow.operate.upgrade.cutover import roll_back
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.rebuilds import Upgrade

_CARRY = {"upgrade_from": "shop"}


def _topic(app, name):
    return app.topic(name, key_type=str, value_serializer="json", idle_after=10**9)


def _carts(app, *, ttl=100, has_callback=True, is_repartitioned=False, **options):
    expired = _topic(app, "expired")

    async def report(key, _cents):
        await expired.send(value=key)

    if has_callback and ttl:
        options["on_expire"] = report
    carts = app.Table("carts", ttl=ttl, **options)

    async def keep(stream):
        async for key, value in stream.items():
            carts[key] = value

    async def keep_by_value(stream):
        async for value in stream.group_by(str, name="value"):
            carts[str(value)] = value

    app.agent(_topic(app, "payments"), name="keep")(keep_by_value if is_repartitioned else keep)


def _expired(upgrade):
    return " ".join(json.loads(each.value) for each in upgrade.kafka.records("expired"))


def _changelog(upgrade, app_id):
    """Return the rows that a changelog holds after compaction."""
    rows = {each.key: each.value for each in upgrade.kafka.records(f"{app_id}-carts-changelog")}
    return {key: row for key, row in rows.items() if row is not None}


def _scan(upgrade, version=1):
    """Return the entries that ``onceflow state scan --changelog`` shows."""

    async def command():
        app = upgrade.makers[version]()
        source = await find_table_changelog(app, "carts", None)
        config = get_runtime(app).clients.config
        return await asyncio.to_thread(
            read_state_from_changelog, config, source, RowFilter(), 100, lambda *_: None
        )

    return {row.key: row.value for row in upgrade.simulation.run_command(command).rows}


def _cut_over_and_back(upgrade, settings):
    upgrade.start(1, _carts)
    upgrade.send(("a", 1, 0), ("b", 1, 50), ("c", 1, 90))
    upgrade.start(2, _carts, settings)
    upgrade.send(("d", 1, 110))
    steps = [upgrade.switch(), _expired(upgrade)]
    upgrade.send(("e", 1, 150))
    steps += [upgrade.switch(command=roll_back), _expired(upgrade)]
    is_same = _changelog(upgrade, "shop") == _changelog(upgrade, "shop-v2")
    upgrade.send(("f", 1, 209))
    return f"{', '.join(steps)}, {is_same}, {_expired(upgrade)}"


def carried(upgrade):
    return _cut_over_and_back(upgrade, _CARRY)


def rebuilt(upgrade):
    return _cut_over_and_back(upgrade, None)


def _carry(upgrade, before, after):
    """Cut over, and return the expired keys after each further record, and the remaining keys."""
    upgrade.start(1, _carts, ttl=before)
    upgrade.send(("a", 1, 0), ("b", 1, 60))
    upgrade.start(2, _carts, _CARRY, ttl=after)
    is_copy = _changelog(upgrade, "shop") == _changelog(upgrade, "shop-v2")
    steps = [f"{is_copy} {upgrade.switch()}"]
    for record in (("c", 1, 109), ("d", 1, 160), ("e", 1, 209)):
        upgrade.send(record)
        steps.append(_expired(upgrade))
    return f"{', '.join(steps)}, {' '.join(_scan(upgrade, 2))}"


def added(upgrade):
    return _carry(upgrade, None, 100)


def shortened(upgrade):
    return _carry(upgrade, 1000, 50)


def removed(upgrade):
    return _carry(upgrade, 100, None)


def carried_wall_clock(upgrade):
    upgrade.start(1, _carts, ttl=60, ttl_clock="wall")
    upgrade.send(("a", 1))
    upgrade.start(2, _carts, _CARRY, ttl=1, ttl_clock="wall")
    is_copy = _changelog(upgrade, "shop") == _changelog(upgrade, "shop-v2") != {}
    outcome = upgrade.switch()
    upgrade.simulation.sleep(70)
    return f"{is_copy} {outcome} {_expired(upgrade)}"


def rebuilt_wall_clock(upgrade):
    upgrade.simulation.is_expected_exit = lambda _: True
    upgrade.start(1, _carts, ttl_clock="wall")
    upgrade.start(2, _carts, ttl_clock="wall")
    return repr(upgrade.workers[2].exits[0].error)


def _rebuild_with_ttl(upgrade, ttl):
    upgrade.start(1, _carts)
    upgrade.send(*[(f"k{seconds}", 1, seconds) for seconds in range(0, 201, 40)])
    upgrade.start(2, _carts, ttl=ttl)
    return upgrade.switch()


def rebuilt_with_a_shorter_ttl(upgrade):
    return _rebuild_with_ttl(upgrade, 50)


def rebuilt_with_a_longer_ttl(upgrade):
    return _rebuild_with_ttl(upgrade, 150)


def comparison_during_a_backlog(upgrade):
    """Only the standby still stores the expired entries, one of which is long."""
    upgrade.start(1, _carts, has_callback=False)
    upgrade.send(("a", 1, 0), ("b", "x" * 500, 0), ("c", "x" * 500, 150))
    with patch.object(window_closing, "purge_expired_entries", return_value=0):
        upgrade.start(2, _carts, has_callback=False)
        return f"{len(_changelog(upgrade, 'shop-v2'))} stored, {upgrade.status()}"


def state_commands(upgrade):
    with patch.object(window_closing, "purge_expired_entries", return_value=0):
        upgrade.start(1, _carts, has_callback=False)
        upgrade.send(("a", 1, 0), ("b", 2, 1), ("c", 3, 100), ("d", 4, 100))
        steps = [_scan(upgrade), upgrade.correct(1, "carts", "a", None)]
    upgrade.correct(1, "carts", "b", "7")
    upgrade.correct(1, "carts", "d", None)
    for record in (("e", 5, 199), ("f", 6, 200)):
        upgrade.send(record)
        steps.append(_scan(upgrade))
    return " ".join(map(str, steps))


def scan_of_a_repartitioned_table(upgrade):
    with patch.object(window_closing, "purge_expired_entries", return_value=0):
        upgrade.start(1, _carts, has_callback=False, is_repartitioned=True)
        upgrade.send(("a", 1, 0), ("a", 2, 100))
        upgrade.simulation.sleep(10)
        return str(_scan(upgrade))


def edit_before_on_expire(upgrade):
    with (
        patch.object(window_closing, "_collect_due_rows", return_value=[]),
        patch("onceflow.engine.punctuation.punctuation._has_event_time_callback", lambda _: False),
    ):
        upgrade.start(1, _carts)
        upgrade.send(("a", 1, 0), ("b", 1, 100))
        return upgrade.correct(1, "carts", "a", "2")


def bounded_run(upgrade):
    """More entries have expired than one epoch deletes."""
    upgrade.start(1, _carts, is_repartitioned=True)
    with patch.object(window_closing, "EXPIRED_ROWS_PER_EPOCH", 2):
        for value in range(41):
            at_ms = (1_700_000_400 + 100 * (value == 40)) * 1000
            upgrade.kafka.append("payments", b"a", b"%d" % value, timestamp_ms=at_ms)
        worker = upgrade.workers[1]
        worker.runtime.bounded_run.until = WorkerExitCondition.CLOSED
        worker.call(lambda app: get_runtime(app).bounded_run.run_to_end(), 60)
        return f"{len(upgrade.kafka.records('expired'))} {[*_changelog(upgrade, 'shop')]}"


def play(name: str) -> str:
    """Run the scenario with this name, and return its result and any unexpected exits."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        result = simulation.run(lambda: globals()[name](Upgrade(simulation)))
        return " ".join([result, *map(str, simulation.problems)])
