"""Routed web views answer for keys that their worker owns, never for keys that another worker may
own.
"""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from harness.driver.table_driver import TableDriver, make_app
from onceflow.engine.adapter.view_router import KeyOwnerUnknown
from onceflow.ids import Partition


def is_here(find, *arguments):
    try:
        find(*arguments)
    except KeyOwnerUnknown:
        return False
    return True


@pytest.mark.parametrize(
    ("opened", "table", "here"),
    [
        ((0, 1), "counts", {"ann": True, "bob": True}),
        ((0,), "counts", {"ann": True, "bob": False}),
        ((0,), "everywhere", {"ann": True, "bob": True}),
        ((0, 1), "windows", {"ann": True, "bob": True}),
        ((0,), "windows", {"ann": False, "bob": False}),
    ],
)
async def test_a_routed_view_serves_a_key_only_if_its_table_partition_is_local(
    tmp_path, opened, table, here
):
    app = make_app()
    tables = app.Table("counts", default=int), app.GlobalTable("everywhere", default=int)
    windows = app.Table("windows", default=int).tumbling(10)
    driver = TableDriver(app, tmp_path).open(*opened)
    with driver.record(timestamp=1, key=b"ann"):
        for each in (*tables, windows):
            each["ann"] += 1
    await driver.commit()
    assert {key: is_here(app.router.key_store, table, key) for key in here} == here


def test_a_topics_key_is_answered_by_the_worker_that_reads_its_partition():
    app = make_app()
    orders = app.topic("orders", key_type=str)
    app.consumer = SimpleNamespace(
        topic_partitions={"orders": 2}.get, assignment=lambda: {Partition("orders", 0)}
    )
    found = [is_here(app.router.external_topic_key_store, orders, f"k{n}") for n in range(8)]
    assert {*found} == {True, False}
    assert not is_here(app.router.external_topic_key_store, app.topic("unread"), "k")
