"""The examples of the guides to sinks do what the guides say.

`test_guide_programs` starts every one of them.
"""

from __future__ import annotations

import re
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from types import ModuleType

import pytest

from harness.awaiting import until
from onceflow.testing import TopologyDriver
from onceflow.testing.outbox_contract import OutboxContract

DOCS = Path(__file__).parents[2] / "app/docs"


def examples(page: str) -> list[str]:
    return re.findall(r"```python\n(.*?)```", (DOCS / page).read_text("utf-8"), re.DOTALL)


@pytest.fixture
def program(monkeypatch):
    def load(*blocks: str) -> ModuleType:
        module = ModuleType("sink_example")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(compile("\n".join(blocks), module.__name__, "exec"), vars(module))
        return module

    return load


@pytest.mark.parametrize("kind", ["PostgreSQL", "MySQL", "Files", "SQLite"])
def test_every_kind_of_sink_has_a_page_with_an_example(kind):
    assert f"{kind}(" in examples(f"sinks-{kind.lower()}.md")[0]


async def test_the_upsert_sink_keeps_one_row_per_key(program, postgres_place, tmp_path):
    (example,) = (each for each in examples("sinks.md") if "yield Delete(" in each)
    module = program(example.replace("host=db dbname=shop", postgres_place.dsn()))
    orders = [("ann", {"cents": 3}), ("bob", {"cents": 5}), ("ann", {"cents": 4})]
    async with TopologyDriver(module.app, tmp_path, sinks="real") as driver:
        for customer, order in [*orders, ("bob", {"account_closed": True})]:
            await driver.feed("orders", order, key=customer)
        await driver.settle()
    assert postgres_place.sql("SELECT * FROM totals") == [("ann", 7)]


async def test_the_custom_sink_writes_the_rows_of_an_agent(program, tmp_path):
    path = tmp_path / "numbers.db"
    module = program(examples("sinks-custom.md")[0].replace("numbers.db", str(path)))

    def written():
        with closing(sqlite3.connect(path)) as file:
            return sorted(file.execute("SELECT id FROM numbers"))

    async with TopologyDriver(module.app, tmp_path / "state", sinks="real") as driver:
        for number in (1, -2, 3):
            await driver.feed("numbers", number, partition=0)
        await driver.settle()
        await until(lambda: written() == [(1,), (3,)])


class TestTheCustomSink(OutboxContract):
    @pytest.fixture
    def target(self, program, tmp_path):
        return program(*examples("sinks-custom.md")).NumbersFile(tmp_path / "numbers.db")
