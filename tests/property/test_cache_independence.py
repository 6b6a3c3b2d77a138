"""What a table returns never depends on what is cached, even if its keys are ambiguous."""

from __future__ import annotations

from datetime import datetime
from decimal import Decimal
from random import Random
from uuid import UUID

import pytest

from harness.driver.table_driver import TableDriver, make_app
from harness.sampling import seeds

TIMES = ("2026-01-01T12:00:00+01:00", "2026-01-01T13:00:00+02:00")
DECIMALS = (Decimal("1.5"), Decimal("1.50"), "1.5", "1.50", 1.5)
KEYS = {
    "decimals": DECIMALS,
    "tuples": [("a", each) for each in DECIMALS],
    "times": (*TIMES, *map(datetime.fromisoformat, TIMES)),
    "integers": (17, 17.0, "17", b"17", b'"17"', Decimal(17)),
    "uuids": (UUID(int=1), str(UUID(int=1))),
}
KINDS = {
    "plain": lambda app, name: app.Table(name, default=int),
    "windowed": lambda app, name: app.Table(name, default=int).tumbling(60),
    "sets": lambda app, name: app.SetTable(name),
}


def apply(kind, table, action, key):
    """Perform an action, and return what the program sees."""
    if kind == "sets":
        if action != "read":
            (table[key].add if action == "add" else table[key].discard)("member")
        return {*table[key]}
    if action == "add":
        table[key] += 1
    elif action == "delete" and key in table:
        del table[key]
    return table[key] if kind == "plain" else table[key].current()


@pytest.mark.parametrize("seed", seeds(20, regular=1))
@pytest.mark.parametrize("keys", KEYS)
@pytest.mark.parametrize("kind", KINDS)
def test_a_cached_table_equals_one_that_reads_its_store(kind, keys, seed, tmp_path):
    rng, runs = Random(seed), []
    actions = ("read", "add", "delete", "delete")
    steps = [(rng.choice(actions), rng.choice(KEYS[keys])) for _ in range(100)]
    for is_cached in (True, False):
        app, seen = make_app(), []
        table = KINDS[kind](app, "t")
        driver = TableDriver(app, tmp_path / str(is_cached)).open(0)
        for step in steps:
            with driver.record():
                value = apply(kind, table, *step)
                seen.append((step, value, sorted(map(repr, app.tables["t"].items()))))
            if not is_cached or rng.random() < 0.2:
                driver.commit_now()
            if not is_cached:
                driver.abort()
        driver.close(0)
        runs.append(seen)
    for number, (cached, stored) in enumerate(zip(*runs, strict=True)):
        assert cached == stored, runs[0][max(0, number - 4) : number]


def test_a_set_with_numeric_members_is_found_under_an_equal_key_after_a_restart(tmp_path):
    app = make_app()
    table = app.SetTable("t")
    driver = TableDriver(app, tmp_path).open(0)
    with driver.record():
        table[1.0].add(7)
    driver.commit_now()
    driver.close(0)
    driver.open(0)
    with driver.record():
        assert {*table[1]} == {7}
