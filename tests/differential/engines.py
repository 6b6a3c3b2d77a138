"""Runs scenarios on both engines.

The result of a scenario is a sorted list of rows, each with its key first and its timestamp last.
"""

import collections
import itertools
import json
import random
import subprocess
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import onceflow
from differential import programs
from differential.scenarios import (
    LEAD,
    ORIGIN,
    SPAN,
    TABLE_JOINS,
    WINDOWS,
    lay_out,
)
from harness.programs.java_programs import SMALL_JVM_OPTIONS, build_java_program
from onceflow.localkafka.jars import find_java
from onceflow.simulation.runner import temporary_run_directory
from onceflow.testing import TopologyDriver


def local(value):
    """Remove the scenario's number from a value, or from both values of a pair."""
    if value in (None, "null", "gone"):
        return "gone" if value == "gone" else None
    return tuple(map(local, value.split("|"))) if "|" in str(value) else int(value) % 100_000


def since_start(ms):
    return (ms - ORIGIN) % SPAN - LEAD


def contents(values, api):
    values = sorted(map(local, values), key=repr)
    return (
        (
            len(values),
            sum(filter(None, values)),
            min(filter(None, values), default=0),
            max(filter(None, values), default=0),
        )
        if api == "batch"
        else tuple(values)
    )


def collect(found, key, row, *values):
    """File a row under its scenario, which its key or one of its values gives."""
    number = (
        int(key.split(".")[0])
        if key
        else next((int(v) // 100_000 for v in values if v not in (None, "null", "gone")), 0)
    )
    found[number].append((key and int(key.split(".")[1]), *row))


def summarize(op, rows, mode):
    """Keep only the changes of a table join's results; in a backlog, only the final pairs."""
    if op not in TABLE_JOINS:
        return sorted(rows, key=repr)
    last, changes = {}, []
    for key, pair, ms in rows:
        if last.get(key, [None])[0] != pair:
            last[key] = pair, ms
            changes.append((key, pair, ms))
    if mode == "live":
        return sorted(changes, key=lambda row: row[0])
    return sorted((key, pair, ms) for key, (pair, ms) in last.items() if pair)


@contextmanager
def start_kafka_streams(directory):
    folder = build_java_program("differential", Path(__file__).with_name("java"))
    path = f"{folder}/classes:{folder}/jars/*"
    command = [find_java(), *SMALL_JVM_OPTIONS, "-cp", path, "Streams", directory]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as jvm:
        yield KafkaStreams(jvm)


class KafkaStreams(NamedTuple):
    """A JVM that runs Streams.java."""

    process: subprocess.Popen

    def run(self, scenarios, api, mode):
        found = collections.defaultdict(list)
        for p, rows, _ in lay_out(scenarios):
            print(json.dumps({"program": p, "records": rows}), file=self.process.stdin, flush=True)
            answer = json.loads(self.process.stdout.readline())
            if p["op"] == "sliding":  # A record can update a window twice.
                answer = {(row[0], *row[2:5]): row for row in answer}.values()
            for index, *result in answer:
                read_streams_result(found, p, api, rows[index], result)
        return [summarize(s.program["op"], found[n], mode) for n, s in enumerate(scenarios, 1)]


def read_streams_result(found, p, api, cause, result):
    (at_ms, key, *fields), op = result, p["op"]
    ms = since_start(at_ms)
    if op in WINDOWS or op == "session":
        if fields[2] is not None:
            values = [each for each in fields[2].split(",") if each]
            start = since_start(fields[0]) - p.get("shift", 0)
            end = [since_start(fields[1]) + p["gap"]] if op == "session" else []
            collect(found, key, (start, *end, contents(values, api), ms))
    elif op == "sliding":  # Only the window that ends at the record has a counterpart.
        if fields[1] == cause[3]:
            collect(found, key, (local(cause[2]), contents(fields[2].split(",")[:-1], api), ms))
    elif op in TABLE_JOINS:
        collect(found, key, [local(fields[0]), ms])
    else:
        collect(found, key, [*local(fields[0]), ms], *fields[0].split("|"))


def build_app(scenarios, api, mode, is_wrong):
    """Return one application with all programs, their topics, and queues of input."""
    op, lanes, queues = scenarios[0].program["op"], [], []
    # Commits are expensive, so live scenarios run side by side, unless they repartition.
    width = (
        1 if op in ("foreign_key_join", "regrouped_windows") else 12 if len(scenarios) > 200 else 4
    )
    app = onceflow.App(
        "differential",
        topic_partitions=width if mode == "live" else 3,
        web_enabled=False,
        # A live scenario has its own partition, whatever its keys hash to.
        ignore_diagnostics=["record_key_elsewhere"] if mode == "live" else [],
    )
    is_aggregate = api == "batch" and (op in WINDOWS or op == "session")
    for lane, (p, rows, numbers) in enumerate(lay_out(scenarios)):
        topics = {
            name: app.topic(f"p{lane}-{name}", key_type=str, value_serializer="json")
            for name in ("a", "b", "out", "late")
        }
        if is_aggregate:
            topics["out"] = app.topic(f"p{lane}-final", key_type=bytes, value_serializer="raw")
        t = SimpleNamespace(name=f"p{lane}-", is_aggregate=is_aggregate, **topics)
        getattr(programs, op)(app, p | {"wrong": is_wrong}, t, api)
        lanes.append((t, numbers))
        if mode == "live":
            queues += [
                [(t, n, *row) for row in rows if (row[3] - ORIGIN + LEAD) // SPAN % width == n]
                for n in range(width)
            ]
        else:
            queues.append([(t, None, *row) for row in rows])
    return app, lanes, queues


async def send(driver, t, partition, topic, key, value, ms):
    sent = {"v": value} if t.is_aggregate and value is not None else value
    await driver.feed(getattr(t, topic), sent, key=key, partition=partition, timestamp=ms / 1000)


async def feed(driver, queues, op, mode):
    # An as-of lookup waits for the changes that exist, so a backlog has all of them at once.
    share, rng = 0 if op == "versioned_table" else 0.03, random.Random(sum(map(len, queues)))
    for number, step in enumerate(itertools.zip_longest(*queues)):
        for row in filter(None, step):
            await send(driver, *row)
        if mode == "live" or (number > 60 and rng.random() < share):
            await driver.settle()


async def feed_before_start(driver, queues, directory):
    """Write all input to the log of a driver that has not started."""
    app = onceflow.App("producer", topic_partitions=3, web_enabled=False)
    producer = TopologyDriver(app, directory / "producer")
    producer._log = driver._log
    lanes = [
        SimpleNamespace(
            is_aggregate=False,
            a=app.topic(f"p{lane}-a", key_type=str, value_serializer="json"),
            b=app.topic(f"p{lane}-b", key_type=str, value_serializer="json"),
        )
        for lane in range(len(queues))
    ]
    async with producer:
        for t, queue in zip(lanes, queues, strict=True):
            for _, *row in queue:
                await send(producer, t, *row)


def get_event_time_ms(record):
    return int(dict(record.headers).get("onceflow-event-time") or round(record.timestamp * 1000))


async def run_onceflow(scenarios, api, mode, is_wrong):
    """Return the results and the late records of each scenario."""
    op, (app, lanes, queues) = scenarios[0].program["op"], build_app(scenarios, api, mode, is_wrong)
    found, late = collections.defaultdict(list), collections.defaultdict(list)
    with temporary_run_directory() as directory:
        driver = TopologyDriver(app, directory, settle_s=170)
        if mode == "first_start":
            await feed_before_start(driver, queues, directory)
        async with driver:
            if mode != "first_start":
                await feed(driver, queues, op, mode)
            await driver.settle()
            await driver.finish()
            for t, numbers in lanes:
                for record in driver.outputs(t.out):
                    read_result(found, op, api, record, t.is_aggregate)
                for ms in map(get_event_time_ms, driver.outputs(t.late)):
                    late[numbers.get(ms - (ms - ORIGIN) % SPAN, 0)].append(since_start(ms))
    return [(summarize(op, found[n], mode), sorted(late[n])) for n in range(1, len(scenarios) + 1)]


def read_result(found, op, api, record, is_aggregate):
    row = json.loads(record.value)
    ms = since_start(get_event_time_ms(record) if is_aggregate else row.pop(0))
    if is_aggregate:
        key, window = record.key.decode().split("@")
        offset, end = (
            int(key.split(".")[0]) * 100_000,
            [since_start(row["end"])] if "end" in row else [],
        )
        numbers = row["n"], row["sum"] - row["n"] * offset, row["min"] - offset, row["max"] - offset
        collect(found, key, (since_start(int(window.split("-")[0])), *end, numbers, ms))
    elif op in WINDOWS or op == "session":
        collect(found, row[0], (*map(since_start, [row[1], *row[3:]]), contents(row[2], api), ms))
    elif op == "sliding":
        collect(found, row[0], (local(row[1]), contents(row[2], api), ms))
    elif op in TABLE_JOINS:
        collect(found, row[0], [row[1] and tuple(map(local, row[1])), ms])
    else:
        collect(found, row[0], [*map(local, row[1:]), ms], *row[1:])
