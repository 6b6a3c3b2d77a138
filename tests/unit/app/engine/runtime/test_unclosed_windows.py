"""Windows get advice exactly if they are kept forever."""

import operator

import pytest

import onceflow
from onceflow.testing import TopologyDriver

NOON = 1_766_232_000


@pytest.mark.parametrize("options", [{}, {"grace": 0}, {"expires": 60}])
async def test_either_remedy_removes_old_windows(tmp_path, options):
    app = onceflow.App("shop", strict=True, topic_partitions=1)
    counts = app.Table("counts", default=int).tumbling(60, **options)

    @app.agent(app.topic("clicks", value_serializer="json"))
    async def count(stream):
        async for user in stream:
            counts[user] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        for hour in range(3):
            await driver.feed("clicks", "ann", timestamp=NOON + hour * 3600)
            await driver.settle()
        found = len(driver.table("counts")), [each.selector for each in driver.advice]
    assert found == ((1, []) if options else (3, ["windows_never_close:counts"]))


async def test_every_kind_of_window_is_checked(tmp_path):
    app = onceflow.App("shop", strict=True, topic_partitions=1)
    for end, options in ("kept", {}), ("expiring", {"expires": 60}):
        app.Table(f"indexed-{end}").hopping(60, 30, key_index=True, **options)
        app.SetTable(f"set-{end}").tumbling(60, **options)
        app.GlobalTable(f"global-{end}").tumbling(60, **options)
        windows = onceflow.Windows(size=60, **options)
        app.windowed_aggregate(f"aggregate-{end}", windows, aggregates=["count"])
    app.Table("sliding").sliding(60, merge=operator.add)
    app.Table("session").session(60, merge=operator.add)
    app.windowed_aggregate("sessions", onceflow.Sessions(gap=60), aggregates=["count"])
    async with TopologyDriver(app, tmp_path) as driver:
        found = {each.subject for each in driver.advice}
    assert found == {"indexed-kept", "set-kept", "global-kept", "aggregate-kept"}
