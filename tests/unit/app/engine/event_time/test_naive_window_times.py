"""A record's window does not depend on the worker's time zone."""

from __future__ import annotations

import time
from datetime import datetime

import pytest

import onceflow
from onceflow.testing import TopologyDriver

NIGHT = datetime.fromisoformat("1970-01-03T01:00:00")


@pytest.fixture
def eastern_zone():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "EET-2")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("eastern_zone")
async def test_a_time_without_a_zone_is_in_utc(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    daily = app.Table("daily", default=int).tumbling(86_400).relative_to(lambda _: NIGHT)
    fixed = app.Table("fixed", default=int).tumbling(86_400).relative_to(NIGHT)

    @app.agent(app.topic("visits", key_type=str))
    async def keep(stream):
        async for user, _ in stream.items():  # noqa: PERF102 - not a dict
            daily[user] += 1
            fixed[user] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("visits", 1, key="ann")
        await driver.settle()
        for name in ("daily", "fixed"):
            assert [key[1][0] for key in driver.table(name)] == [2 * 86_400]


def test_a_table_knows_whether_a_function_gives_its_window_times():
    app = onceflow.App("shop")
    app.Table("default").tumbling(60)
    app.Table("stream").tumbling(60).relative_to_stream()
    app.Table("now").tumbling(60).relative_to_now()
    app.Table("function").tumbling(60).relative_to(lambda _: NIGHT)
    app.Table("fixed").tumbling(60).relative_to(NIGHT)
    found = [name for name, each in app.tables.items() if each.has_window_time_function]
    assert found == ["function", "fixed"]
