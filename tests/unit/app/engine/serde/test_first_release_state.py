"""An application of 0.1.0 reads table values and times without a zone as it did."""

from __future__ import annotations

import math
import time
from datetime import datetime

import pytest

import onceflow
from onceflow.testing import TopologyDriver

NIGHT = datetime.fromisoformat("1970-01-03T01:00:00")
VALUE = [NIGHT, (1, 2), {1: math.inf}, 2**70 + 1]


@pytest.fixture
def eastern_zone():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "EET-2")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("eastern_zone")
@pytest.mark.parametrize(
    ("release", "value", "day"),
    [("0.1.0", [NIGHT.isoformat(), [1, 2], {"1": math.inf}, 2**70 + 1], 1), ("0.1.1", VALUE, 2)],
)
async def test_values_and_window_times_follow_the_release(tmp_path, release, value, day):
    app, seen = onceflow.App("shop", compatibility=release, topic_partitions=1), []
    plain, expiring = app.Table("plain"), app.Table("expiring", ttl=60)
    daily = app.Table("daily", default=int).tumbling(86_400).relative_to(lambda _: NIGHT)
    fixed = app.Table("fixed", default=int).tumbling(86_400).relative_to(NIGHT)

    @app.agent(app.topic("visits", key_type=str))
    async def keep(stream):
        async for user, _ in stream.items():  # noqa: PERF102 - not a dict
            plain[user] = expiring[user] = VALUE
            seen.extend([plain[user], plain[user], expiring[user]])
            daily[user] += 1
            fixed[user] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("visits", 1, key="ann")
        await driver.settle()
        assert seen == [value, value, VALUE]
        for name in ("daily", "fixed"):
            assert [key[1][0] for key in driver.table(name)] == [day * 86_400]
