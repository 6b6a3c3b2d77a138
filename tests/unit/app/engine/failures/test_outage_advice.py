"""An outage that costs records is reported, with an argument that makes the agent wait."""

import asyncio
import re
import socket
from collections import Counter

import psycopg
import pytest

import onceflow
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.failures import outage_advice
from onceflow.engine.failures.outage_advice import OUTAGE_RECORDS_MIN
from onceflow.engine.failures.service_errors import find_failure_cause
from onceflow.engine.failures.timeout_errors import build_missing_ack_error
from onceflow.testing import TopologyDriver

FORMS = ["inline", "after a write", "ahead", "key order", "list", "sink"]


def create_app(**settings):
    return onceflow.App(
        "shop", strict=True, topic_partitions=1, retries_max=1, retry_backoff_ms=1, **settings
    )


def create_service(error, failures):
    """Return a function that fails at first for each value, and the values that it accepts."""
    attempts, accepted = Counter(), set()

    async def call(value):
        await asyncio.sleep(0)
        attempts[value] += 1
        if attempts[value] <= failures:
            raise error()
        accepted.add(value)

    return call, accepted


async def run(path, form="inline", error=ConnectionError, records=5, failures=99, **options):
    app, (call, accepted) = create_app(), create_service(error, failures)
    seen = app.Table("seen")
    options |= {
        "ahead": {"ahead": call},
        "key order": {"concurrency": 2, "in_order": "key"},
        "sink": {"sink": [call]},
    }.get(form, {})

    async def charge(stream):
        async for value in stream:
            if form == "after a write":
                seen[value] = True
            if form not in {"ahead", "sink"}:
                await call(value)
            yield value

    async def charge_lists(stream):
        async for values in stream.take(3, within=0.001):
            await call(values[0])

    orders = app.topic("orders", value_serializer="json")
    app.agent(orders, name="charge", **options)(charge_lists if form == "list" else charge)
    async with TopologyDriver(app, path) as driver:
        await driver.feed_many(orders, [(b"%d" % n, n) for n in range(records)])
        await driver.settle()
        return len(accepted), driver.advice


@pytest.mark.parametrize("on_error", ["retry", "skip"])
@pytest.mark.parametrize("form", FORMS)
async def test_each_lost_record_counts_once(tmp_path, form, on_error):
    few = OUTAGE_RECORDS_MIN - 1
    assert await run(tmp_path / "a", form, records=few, on_error=on_error) == (0, [])
    accepted, [advice] = await run(tmp_path / "b", form, records=few + 1, on_error=on_error)
    assert (accepted, advice.selector) == (0, "outage_not_awaited:charge")
    assert "transient=onceflow.is_transient_error" in advice.fix


@pytest.mark.parametrize(
    "error", [ConnectionResetError, TimeoutError, socket.gaierror, psycopg.errors.AdminShutdown]
)
async def test_the_advised_argument_saves_every_record(tmp_path, error):
    accepted, [advice] = await run(tmp_path / "a", error=error, failures=3)
    assert accepted == 0
    transient = eval(re.search(r"transient=(.*)\. Dead", advice.fix)[1])
    assert await run(tmp_path / "b", error=error, failures=3, transient=transient) == (5, [])


@pytest.mark.parametrize(
    "options", [{"error": ValueError}, {"transient": KeyError}, {"failures": 1}]
)
async def test_bugs_own_choices_and_successful_retries_are_no_outage(tmp_path, options):
    assert (await run(tmp_path, **options))[1] == []


def test_a_missing_acknowledgement_is_no_outage():
    assert find_failure_cause(build_missing_ack_error(15)) is None


def test_failures_far_apart_are_no_outage(monkeypatch):
    monkeypatch.setattr(outage_advice, "_SERIES_GAP_S", -1)
    context = get_context(create_app())
    advisor = outage_advice.OutageAdvisor(context)
    for _ in range(OUTAGE_RECORDS_MIN):
        advisor.count_record("charge")
        advisor.report_committed()
        advisor.discard_uncommitted()
    assert context.diagnostics.found == ()


@pytest.mark.parametrize(("on_error", "expected"), [("skip", (0, [True])), ("wait", (5, []))])
async def test_the_sink_of_a_callback_needs_the_policy_of_the_app(tmp_path, on_error, expected):
    app, (call, accepted) = create_app(on_error=on_error), create_service(ConnectionError, 1)

    async def remind(_key, value):
        yield value

    timers = app.Timers("reminders", on_due=remind, sink=[call])

    @app.agent(app.topic("orders", value_serializer="json"))
    async def schedule(stream):
        async for event in stream.events():
            timers.set(event.value, event.timestamp + 1, event.value)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("orders", [(None, n) for n in range(1, 6)])
        await driver.advance(600)
        fixes = ['the app on_error="wait"' in each.fix for each in driver.advice]
    assert (len(accepted), fixes) == expected
