"""Windows that depend on callbacks give the results of live input in a backlog, or a diagnostic."""

from __future__ import annotations

import asyncio
import operator
from contextlib import nullcontext

import pytest

import onceflow
from harness.awaiting import until
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.engine.punctuation import punctuation
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver

START_S = 1_699_999_200
WINDOWS = {
    "tumbling": lambda table: table.tumbling(60, grace=3600),
    "session": lambda table: table.session(60, grace=3600, merge=operator.add),
}
in_both_modes = pytest.mark.parametrize("is_backlog", [False, True])


async def play(app, directory, times_s, *, is_backlog=True):
    """Feed orders, and return the late ones and the messages of the diagnostics."""
    async with TopologyDriver(app, directory) as driver:
        for at_s in times_s:
            await driver.feed("orders", at_s, key="a", timestamp=START_S + at_s)
            if not is_backlog:
                await driver.settle()
        await driver.finish()
        late = {int(each.value) for each in driver.outputs("late")}
        return late, [each.message for each in driver.diagnostics + driver.advice]


def create_reports(kind, agents, callback=None, **options):
    """Return an app whose timer reads the window of each order, and the counts that it saw."""
    app, seen = onceflow.App("shop", topic_partitions=1), {}
    orders = app.topic("orders", key_type=str, value_type=int)

    async def report(_, at_s):
        seen[at_s] = counts["a"].value()

    counts = WINDOWS[kind](app.Table("counts", default=int, late="late", on_window_close=callback))
    reports = app.Timers("reports", on_due=report, grace=10)

    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1
            await asyncio.sleep(0)
            reports.set(event.key, at=event.timestamp, value=event.value)

    for number in range(agents):
        app.agent(orders, name=f"count{number}", **options)(count)
    return app, seen


@in_both_modes
@pytest.mark.parametrize("kind", WINDOWS)
@pytest.mark.parametrize(("agents", "callback"), [(1, None), (2, None), (2, print)])
async def test_a_record_is_late_if_its_timer_could_no_longer_read_its_window(
    tmp_path, kind, agents, callback, is_backlog
):
    app, seen = create_reports(kind, agents, callback)
    assert await play(app, tmp_path, (5, 1800, 20, 3900, 30), is_backlog=is_backlog) == ({30}, [])
    assert (seen[5], seen[20]) == (agents, 2 * agents)


def create_bills(**options):
    """Return an app whose two agents fill a window, and the bills that they saw."""
    app, seen = onceflow.App("shop", topic_partitions=1), []
    orders = app.topic("orders", key_type=str, value_type=int)
    bills = app.Table("bills", default=int)

    def bill(key, count):
        bills[key[0]] += count

    usage = app.Table("usage", default=int, late="late", on_window_close=bill).tumbling(10, grace=0)

    async def count(stream):
        async for event in stream.events():
            usage[event.key] += 1
            seen.append(bills[event.key])

    for name in ("first", "second"):
        app.agent(orders, name=name, **options)(count)
    return app, seen


@in_both_modes
async def test_two_agents_see_the_result_of_their_window_once_it_is_due(tmp_path, is_backlog):
    app, seen = create_bills()
    assert await play(app, tmp_path, (1, 2, 15, 3, 25), is_backlog=is_backlog) == ({3}, [])
    assert seen == [0, 0, 0, 0, 4, 4, 4, 4, 6, 6]


@pytest.mark.parametrize("create", [create_bills, lambda **k: create_reports("tumbling", 2, **k)])
async def test_unmerged_agents_that_share_such_a_window_are_reported(tmp_path, create):
    _, [message] = await play(create(order="arrival")[0], tmp_path, (5, 3900, 6))
    assert "only at commits" in message


@pytest.mark.parametrize("is_lasting", [False, True])
async def test_no_record_overtakes_callbacks_for_a_commit(tmp_path, monkeypatch, is_lasting):
    monkeypatch.setattr(punctuation, "_COMMIT_DELAY_SHARE", -1)
    app, attempts = onceflow.App("shop", topic_partitions=1), []
    orders = app.topic("orders", key_type=str, value_type=int)
    alarms = app.topic("alarms", value_type=int)

    async def alarm(_, at_s):
        await alarms.send(value=at_s)

    silence = app.Timers("silence", on_due=alarm, grace=0)

    @app.agent(orders)
    async def archive(stream):
        async for at_s in stream:
            if at_s == 400 and (is_lasting or len(attempts) == 1):
                get_runtime(app).failures.inbox.post(ev.CommitDue(ev.CommitReason.ISOLATION))

    @app.agent(orders)
    async def watch(stream):
        attempts.append(stream)
        async for event in stream.events():
            # A new reader gets its first record alone.
            if event.value == 100 and (is_lasting or len(attempts) == 1):
                await until(lambda: get_runtime(app).gate.closed)
            silence.set(event.key, at=event.timestamp + 10, value=event.value)

    times_s = [0, 100, 200, 300, 400]
    with pytest.raises(ConfigError, match="delayed a commit") if is_lasting else nullcontext():
        async with TopologyDriver(app, tmp_path) as driver:
            for at_s in times_s:
                await driver.feed("orders", at_s, key="a", timestamp=START_S + at_s)
            if is_lasting:  # A commit of the driver could come first, and let the reader catch up.
                await until(lambda: get_runtime(app).context.diagnostics.found)
            await driver.finish()
    assert [int(each.value) for each in driver.outputs("alarms")] == times_s * (not is_lasting)
    assert len(attempts) > 1
