"""Runs programs with the onceflow in a directory: ``python -m corpus.runner SOURCES``.

Each line of the standard input is a job, which is answered with a line when it is done. It leaves a
`Result` in its directory, next to the state stores and the files of its sinks. A job for a later
part of the input finds those of the earlier part there, possibly from another release.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import logging
import os
import sqlite3
import sys
import time
from collections.abc import MutableSet
from contextlib import closing, redirect_stdout
from fnmatch import fnmatchcase
from importlib.util import find_spec
from pathlib import Path
from unittest import mock

import faust

import onceflow
from corpus.catalogue import programs, progress_programs, shown
from corpus.results import COMPLETES, Log, Part, Result, Row, load, save
from onceflow.testing import TopologyDriver

PARTITIONS = 3
SETTLE_S = 120
STALL_TICKS = 2_000
"""A progress program has stalled if a backlog outlasts this many sleeps of `TICK_S`.

Unlike a timeout, the count slows down with a busy machine.
"""
TICK_S = 0.01


UPGRADE_STEPS = {
    "value_type_missing": (
        "entry.untyped-enum",
        "entry.untyped-dataclass",
        "entry.untyped-json-method",
        "model_entry.untyped-pydantic",
    ),
    "table_key_split": (
        "classes_in_event_time.*",
        "count_by_ambiguous_key.*",
        "keys_in_event_time.*",
        "models_in_event_time.*",
        "table_keys.*",
        "timers",
        "ttl_with_callback.*",
        "ttl_without_callback",
    ),
    "sink_key_split": ("deleted_rows",),
}
"""The errors that these programs must ignore to keep their results, as the upgrade guide says."""

IN_ARRIVAL_ORDER = {"quick_agent_beside_a_slow_one", "calls_of_several_agents"}
"""The Faust programs that the changelog tells to opt out of merging, for their former speed."""


def list_ignored_errors(name):
    return [
        error
        for error, patterns in UPGRADE_STEPS.items()
        if any(fnmatchcase(name, each) for each in patterns)
    ]


def new_app(ignored=()):
    has_errors = find_spec("onceflow.observe") and find_spec("onceflow.observe.diagnostic_kinds")
    return onceflow.App(
        "shop",
        broker="onceflow://127.0.0.1:1",
        topic_partitions=PARTITIONS,
        consumer_auto_offset_reset="earliest",
        web_enabled=False,
        on_error="dead_letter",
        **({"ignore_diagnostics": [*ignored]} if ignored and has_errors else {}),
    )


def new_driver(app):
    """A driver with real sinks; before the option existed, they were always real."""
    has_option = "sinks" in inspect.signature(TopologyDriver).parameters
    options = {"sinks": "real"} if has_option else {}
    return TopologyDriver(app, Path("data").absolute(), settle_s=SETTLE_S, **options)


def dump_log(memory):
    """Copy a driver's in-memory Kafka into types that every release can read."""
    names = sorted({each.topic for each in memory.all_partitions()})
    return Log(
        topics={name: (len(memory.partitions(name)), memory.config(name)) for name in names},
        keyless=memory._keyless,
        records={name: [tuple(each) for each in memory.records(name)] for name in names},
        offsets={
            (each.topic, each.number): (found.offset, found.metadata)
            for each in memory.all_partitions()
            if (found := memory.committed(each)).offset is not None
        },
    )


def restore_log(memory, log):
    """Fill a driver's in-memory Kafka with the topics and offsets of an earlier run."""
    for name, (count, config) in log.topics.items():
        memory.create(name, count, config)
    names = vars(sys.modules[type(memory).__module__])
    # Earlier releases have other names for these two classes.
    entry = names.get("PendingRecord") or names["Entry"]
    offset = names.get("OffsetAndMetadata") or names["Committed"]
    entries = [
        entry(name, key, value, partition, round(timestamp_s * 1000), headers)
        for name, records in log.records.items()
        for key, value, timestamp_s, headers, partition, _ in records
    ]
    offsets = {
        memory.partitions(name)[number]: offset(*committed)
        for (name, number), committed in log.offsets.items()
    }
    memory.add(entries, offsets)
    memory._keyless = log.keyless


def sink_rows():
    """The rows of the SQLite table ``rows`` and the lines of the visible files of a file sink."""
    found = {}
    if Path("rows.db").exists():
        with closing(sqlite3.connect("rows.db")) as database:
            found["sqlite"] = [repr(row).encode() for row in database.execute("SELECT * FROM rows")]
    if Path("files").exists():
        paths = [each for each in Path("files").rglob("*") if each.is_file()]
        visible = [each for each in paths if not any(part[0] in "._" for part in each.parts)]
        found["files"] = [line for each in visible for line in each.read_bytes().splitlines()]
    return {name: [Row(value=value) for value in sorted(rows)] for name, rows in found.items()}


def comparable_entry(value):
    """An entry without internal classes. The changelog shows the values of a sliding window."""
    if hasattr(value, "firsts"):
        return value.firsts, value.lasts
    return {*value} if isinstance(value, MutableSet) else value


def table_rows(driver, name):
    """The entries of a table as a program reads them, or the error that it gets."""
    try:
        entries = driver.table(name)
    except Exception as error:  # noqa: BLE001 - any error is a result to compare
        return [Row(value=f"unreadable: {error!r}")]
    return sorted(
        Row(key=shown(key), value=shown(comparable_entry(value))) for key, value in entries.items()
    )


async def feed(driver, inputs):
    """Commit after each record, so that every release has the same commit boundaries."""
    for topic, key, value, timestamp_s, headers in inputs:
        await driver.feed(topic, value, key=key, timestamp=timestamp_s, headers=headers)
        await driver.settle()


async def finish(driver, input_count):
    """Close the windows, and let the sinks get all rows."""
    if hasattr(driver, "finish"):
        await driver.finish()
        return
    # 0.1.0 has no windows to close, but it stops without draining the outbox of SQLite. Its
    # programs write one row for each input record.
    async with asyncio.timeout(SETTLE_S):
        while Path("rows.db").exists() and len(sink_rows()["sqlite"]) < input_count:  # noqa: ASYNC110, ASYNC240
            await asyncio.sleep(0.01)


async def run(program, part, ignored=()):
    """Run a part of a program's input in the current directory."""
    app = new_app(ignored)
    first, end = part.value
    earlier = load(Path()) if first else None
    if earlier and earlier.error:
        return earlier
    result = Result(started_s=earlier.started_s if earlier else time.time())
    try:
        inputs = program.declare(app)
        driver = new_driver(app)
        if earlier:
            restore_log(driver._log, earlier.log)
        start, middle, stop = (len(inputs) * quarters // 4 for quarters in (first, 2, end))
        async with driver:
            await feed(driver, inputs[start : min(middle, stop)])
            result.first_half = earlier.log if part is Part.SECOND_HALF else dump_log(driver._log)
            if stop == len(inputs):
                await feed(driver, inputs[middle:])
                result.tables = {f"table-{name}": table_rows(driver, name) for name in app.tables}
                await finish(driver, len(inputs))
    except Exception as error:  # noqa: BLE001 - any error is a result to compare
        result.error = f"{type(error).__name__}: {error}"
        return result
    result.log, result.sinks = dump_log(driver._log), sink_rows()
    return result


async def settle_unless_stalled(driver):
    settled = asyncio.ensure_future(driver.settle())
    for _ in range(STALL_TICKS):
        await asyncio.wait([settled], timeout=TICK_S)
        if settled.done():
            return settled.result()
    settled.cancel()
    raise TimeoutError("the program has stalled")


async def run_for_progress(program, app_class):
    """Run a progress program with one partition and the default error policy."""
    app = app_class("shop", broker="onceflow://127.0.0.1:1", topic_partitions=1, web_enabled=False)
    backlogs, milestones = program.declare(app)
    result = Result(started_s=time.time(), missed=frozenset({COMPLETES, *milestones}))
    try:
        async with new_driver(app) as driver:
            for backlog in backlogs:
                for topic, key, value, timestamp_s, headers in backlog:
                    await driver.feed(topic, value, key=key, timestamp=timestamp_s, headers=headers)
                await settle_unless_stalled(driver)
            await finish(driver, 0)
    except Exception as error:  # noqa: BLE001 - any error is a result to compare
        result.error = f"{type(error).__name__}: {error}"
        return result
    result.missed = frozenset(name for name, is_reached in milestones.items() if not is_reached())
    return result


def main(sources):
    assert Path(onceflow.__file__).is_relative_to(sources), onceflow.__file__
    logging.disable(logging.CRITICAL)
    known = programs()
    for line in sys.stdin:
        name, part, is_faust, directory = json.loads(line)
        os.chdir(directory)
        if name in known:
            job = run(known[name], Part[part], list_ignored_errors(name))
        else:
            app_class = faust.App if is_faust else onceflow.App
            job = run_for_progress(progress_programs()[name], app_class)
        settings = {"ONCEFLOW_ORDER": "arrival"} if is_faust and name in IN_ARRIVAL_ORDER else {}
        with redirect_stdout(sys.stderr), mock.patch.dict(os.environ, settings):
            save(Path(), asyncio.run(job))
        print("done", flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
