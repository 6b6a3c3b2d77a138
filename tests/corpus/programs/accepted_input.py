"""Programs with arguments and records that only some releases reject."""

import json
import subprocess
import sys
import warnings
from contextlib import suppress
from functools import cache
from pathlib import Path

import onceflow
from corpus.catalogue import json_topic, orders, program, record
from onceflow.errors import ConfigError, OutsideRecord


@program()
def ignored_arguments(app):
    results = json_topic(app, "results")

    async def report(stream):
        async for _ in stream:
            await results.send(key="outcome", value=outcome)

    outcome = "accepted"
    with warnings.catch_warnings(action="ignore"):
        try:
            onceflow.App("other", max_poll_records=500)
            app.agent(json_topic(app, "orders"), serializer="json")(report)
        except ConfigError:
            outcome = "rejected"
            app.agent(json_topic(app, "orders"))(report)
    return orders(4)


@program("0.1.3")
def callback_asks_own_agent(app):
    results = json_topic(app, "results")
    app.conf.reply_to = "replies"

    @app.agent(json_topic(app, "requests"))
    async def double(stream):
        async for cents in stream:
            yield 2 * cents

    async def ask(user, cents):
        options = {"key": user, "correlation_id": f"{cents}", "delivery": "at_least_once"}
        with suppress(OutsideRecord):
            await results.send(key=user, value=await double.ask(cents, **options))

    timers = app.Timers("timers", on_due=ask)

    @app.agent(json_topic(app, "orders"))
    async def remind(stream):
        async for event in stream.events():
            timers.set(event.key, at=event.timestamp - 1, value=event.value["cents"])

    return orders(4)


_JOINING_PROGRAM = """
import onceflow
app = onceflow.App("joining", topic_partitions=1)

@app.agent(app.join(app.topic("orders"), app.topic("payments"), within=(0, 60)))
async def match(stream):
    async for _ in stream:
        pass
"""


@cache
def _read_table_kinds():
    Path("joining.py").write_text(_JOINING_PROGRAM)
    main = [sys.executable, "-c", "from onceflow.cli import main; main()"]
    printed = subprocess.check_output([*main, "topology", "joining:app", "-o", "json"])
    return [table["kind"] for table in json.loads(printed)["tables"]]


@program("0.1.3")
def topology_as_json(app):
    results, kinds = json_topic(app, "results"), _read_table_kinds()

    @app.agent(json_topic(app, "orders"))
    async def report(stream):
        async for _ in stream:
            await results.send(key="kinds", value=kinds)

    return orders(4)


@program("0.1.3", has_failures=True)
def backfill_of_local_times(app):
    results = json_topic(app, "results")

    @app.agent(json_topic(app, "readings", time="at", time_zone="Europe/Berlin"))
    async def report(stream):
        async for event in stream.events():
            await results.send(key="time", value=event.timestamp)

    times = ["2025-03-30 02:30:00", "never", "2025-10-26 02:30:00", "2025-10-26 03:30:00"]
    return [record("readings", "meter", {"at": each}) for each in times]
