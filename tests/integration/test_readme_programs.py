"""The programs of the README and of the sinks do what they say, without a broker."""

from __future__ import annotations

import json
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from types import ModuleType

import pytest

from harness.awaiting import until
from onceflow.testing import TopologyDriver

ROOT = Path(__file__).parents[2]
README, SINKS = (
    [part.partition("```")[0] for part in (ROOT / name).read_text("utf-8").split("```python\n")[1:]]
    for name in ("README.md", "app/docs/sinks.md")
)
(EVERY_SINK,) = (block for block in SINKS if "import Files, MySQL" in block)
ORDERS = [("ann", 3), ("bob", 5), ("ann", 4)]


def loaded(name: str, *blocks: str) -> ModuleType:
    """A module of these blocks; Faust finds the names of annotations by the module's."""
    module = ModuleType(name)
    sys.modules[name] = module
    for block in blocks:
        exec(compile(block, name, "exec"), vars(module))
    return module


@pytest.fixture
def program(request):
    name = f"readme_{request.node.name}"
    yield lambda *blocks: loaded(name, *blocks)
    sys.modules.pop(name, None)


async def feed_orders(driver: TopologyDriver) -> None:
    for customer, cents in ORDERS:
        await driver.feed("orders", {"customer": customer, "cents": cents}, key=customer)
    await driver.settle()


def test_the_programs_are_the_ones_that_are_run_here():
    assert len(README) == 1


async def test_the_program_sums_up_what_each_customer_spent(program, tmp_path):
    module = program(README[0])
    async with TopologyDriver(module.app, tmp_path) as driver:
        await feed_orders(driver)
        assert driver.table("spent") == {"ann": 7, "bob": 5}
        sums = {record.key: record.value for record in driver.outputs("totals")}
        assert sums == {b"ann": b"7", b"bob": b"5"}


def rows_of(path: Path) -> list[tuple[str, int]]:
    with closing(sqlite3.connect(path)) as file:
        return sorted(file.execute("SELECT * FROM latest"))


async def test_every_sink_has_the_rows_that_were_yielded(
    program, tmp_path, postgres_place, mariadb_place
):
    for table in ("sales", "log"):
        postgres_place.sql(f"CREATE TABLE {table} (customer text, cents bigint)")
    columns = "(customer VARCHAR(20) PRIMARY KEY, cents BIGINT)"
    mariadb_place.sql(f"CREATE TABLE latest {columns}")
    with closing(sqlite3.connect(tmp_path / "shop.db")) as file:
        file.execute(f"CREATE TABLE latest {columns}")
    places = {
        "host=db dbname=shop": postgres_place.dsn(),
        "mysql://shop@db/shop": mariadb_place.dsn,
        "/data/": f"{tmp_path}/",
    }
    sinks = EVERY_SINK
    for written, real in places.items():
        assert written in sinks
        sinks = sinks.replace(written, real)
    module = program(sinks)
    async with TopologyDriver(module.app, tmp_path / "state", sinks="real") as driver:
        await feed_orders(driver)
        latest = [("ann", 4), ("bob", 5)]
        # Outboxes are applied after the commit, one read and one local transaction later.
        await until(lambda: len(postgres_place.sql("SELECT * FROM log")) == len(ORDERS))
        await until(lambda: rows_of(tmp_path / "shop.db") == latest)
    appended = sorted(ORDERS)
    assert sorted(postgres_place.sql("SELECT * FROM sales")) == appended
    assert sorted(postgres_place.sql("SELECT * FROM log")) == appended
    assert sorted(mariadb_place.sql("SELECT * FROM latest")) == latest
    assert rows_of(tmp_path / "shop.db") == latest
    found = [
        (path.parent.name, json.loads(line)["cents"])
        for path in (tmp_path / "orders").glob("customer=*/*.jsonl")
        for line in path.read_text().splitlines()
    ]
    assert sorted(found) == [(f"customer={name}", cents) for name, cents in appended]
