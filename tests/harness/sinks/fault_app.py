"""The application of the fault tests: ordinary Faust, run by
``faust -A harness.sinks.fault_app worker``.

Two agents read the same input, one appends and one replaces by key, each into sinks of its own, so
that an epoch has several participants. Each row contains its key's running state, which reveals
lost and duplicated records.

Environment: FAULT_APP (application id and prefix of its topics), FAULT_BROKER (its broker URL).
Each agent writes to all destinations that are set: SINK_SQLITE (the file of the test participants),
SINK_POSTGRES (a connection string), SINK_MARIADB (a dsn), SINK_FILES (a directory, with SINK_ROLL_S
as ``roll_interval_s``), and for outbox delivery SINK_OUTBOX_SQLITE (a file) and
SINK_OUTBOX_POSTGRES (a connection string). With SINK_TOPICS rows go to topics, and two more agents
count windows and repartitioned records; an input can make them kill the process (``poison``), or to
block it once for FAULT_STALL_S seconds (``stall``, recorded in FAULT_STALL_FILE). SINK_STOP
(``before:n`` or ``after:n``): the process stops itself, as by SIGSTOP, before or after the n-th
PREPARE of the first sink, or the n-th time that an outbox's rows are written.
"""

from __future__ import annotations

import faulthandler
import os
import signal
import threading
import time
from pathlib import Path

import faust

from harness.sinks.sqlite_participant import SqliteParticipant
from onceflow.sinks import Files, MySQL, PostgreSQL, SQLite

faulthandler.register(signal.SIGRTMIN)

APP_ID = os.environ["FAULT_APP"]
PARTITIONS = int(os.environ.get("FAULT_PARTITIONS", "4"))

app = faust.App(
    APP_ID,
    broker=os.environ["FAULT_BROKER"],
    topic_partitions=PARTITIONS,
    consumer_auto_offset_reset="earliest",
    web_enabled=False,
)
inputs = app.topic(f"{APP_ID}-in", key_type=str, value_serializer="json", partitions=PARTITIONS)
totals = app.Table("totals", default=list, partitions=PARTITIONS)
seen = app.Table("seen", default=int, partitions=PARTITIONS)


LOG = {"p": "int", "o": "bigint", "k": "varchar(20)", "c": "bigint", "t": "bigint"}
LATEST = {"k": "varchar(20)", "c": "bigint"}


def sqlite_participants(path):
    return SqliteParticipant(path, "log"), SqliteParticipant(path, "latest", key="k")


def tables(kind, place, prefix, **options):
    """A table to append to, and one whose rows are replaced by key."""
    log, latest = options.pop("tables", ("log", "latest"))
    return (
        kind(place, table=log, create_table=LOG, name=f"{prefix}log", **options),
        kind(
            place, table=latest, key=["k"], create_table=LATEST, name=f"{prefix}latest", **options
        ),
    )


def files(path):
    roll_s = float(os.environ["SINK_ROLL_S"])
    return Files(path, partition_by="p", roll_interval_s=roll_s, location="local"), None


def topic(name):
    return app.topic(
        f"{APP_ID}-{name}", key_type=str, value_serializer="json", partitions=PARTITIONS
    )


def topics(_):
    log_topic, latest_topic = topic("log"), topic("latest")

    async def to_log(row):
        await log_topic.send(key=row["k"], value=row, partition=row["p"])

    async def to_latest(row):
        await latest_topic.send(key=row["k"], value=row)

    return to_log, to_latest


OUTBOX = {"delivery": "outbox", "tables": ("outbox_log", "outbox_latest")}
KINDS = {
    "SINK_SQLITE": sqlite_participants,
    "SINK_POSTGRES": lambda dsn: tables(PostgreSQL, dsn, "pg_"),
    "SINK_MARIADB": lambda dsn: tables(MySQL, dsn, "my_"),
    "SINK_FILES": files,
    "SINK_TOPICS": topics,
    "SINK_OUTBOX_SQLITE": lambda path: tables(SQLite, path, "sq_"),
    "SINK_OUTBOX_POSTGRES": lambda dsn: tables(PostgreSQL, dsn, "po_", **OUTBOX),
}
"""Factories of the appending and the upserting sink, by the environment variable that enables them.
"""

made = [make(os.environ[variable]) for variable, make in KINDS.items() if variable in os.environ]
appending = [log for log, _ in made]
replacing = [latest for _, latest in made if latest is not None]


def stop_at(moment):
    """Send SIGSTOP at the point that SINK_STOP specifies; return after SIGCONT."""
    wanted, _, passing = os.environ["SINK_STOP"].partition(":")
    if wanted == moment:
        stop_at.passed += 1
        if stop_at.passed == int(passing):
            # Signal this thread: it would keep running until another one took a process signal.
            signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)


stop_at.passed = 0

if "SINK_STOP" in os.environ and any(each.startswith("SINK_OUTBOX") for each in os.environ):
    # The other sink's thread must not hold the database lock when the process stops.
    turn = threading.Lock()

    def take_turns(sink, passes):
        write, commit = sink.write, sink.commit

        def write_alone(runs):
            turn.acquire()
            try:
                passes("before")
                write(runs)
                passes("after")
            except BaseException:
                turn.release()
                raise

        def commit_alone():
            try:
                commit()
            finally:
                turn.release()

        sink.write, sink.commit = write_alone, commit_alone

    take_turns(appending[0], stop_at)
    take_turns(replacing[0], lambda _: None)
elif "SINK_STOP" in os.environ:
    prepare = appending[0].prepare

    def stopping_prepare(branch, rows):
        stop_at("before")
        prepare(branch, rows)
        stop_at("after")

    appending[0].prepare = stopping_prepare


@app.agent(inputs, name="counting", sink=appending)
async def counting(stream):
    """Yield a row for each record: its partition and offset, and its key's count and total."""
    async for event in stream.events():
        value, message = event.value, event.message
        key = value["k"]
        count, total = totals[key] or (0, 0)
        count, total = count + 1, total + value["v"]
        totals[key] = [count, total]
        # An epoch ends only when agents yield to the event loop, which they do by time. On a fast
        # machine, the input would otherwise fit into fewer epochs than a crash point waits for.
        time.sleep(0.0005)  # noqa: ASYNC251 - blocks like a computation
        yield {"p": message.partition, "o": message.offset, "k": key, "c": count, "t": total}


@app.agent(inputs, name="replacing", sink=replacing)
async def keeping_latest(stream):
    """Yield for each record the row of its key, which replaces the one before."""
    async for value in stream:
        seen[value["k"]] += 1
        yield {"k": value["k"], "c": seen[value["k"]]}


def run_input_command(word):
    """Kill or stall the process if the input record requests it."""
    if word == "poison":
        os._exit(9)
    if word == "stall":
        done = Path(os.environ["FAULT_STALL_FILE"])
        if not done.exists():
            done.touch()
            time.sleep(float(os.environ["FAULT_STALL_S"]))


if "SINK_TOPICS" in os.environ:
    windows = app.Table("windows", default=int, partitions=PARTITIONS).tumbling(2.0)
    groups = app.Table("groups", default=list, partitions=PARTITIONS)
    grouped = topic("grouped")

    @app.agent(inputs, name="windowing")
    async def windowing(stream):
        async for value in stream:
            windows[value["k"]] += 1
            run_input_command(value["word"])

    @app.agent(inputs, name="grouping")
    async def grouping(stream):
        async for value in stream.group_by(lambda value: value["g"], name="g"):
            count, total = groups[value["g"]] or (0, 0)
            count, total = count + 1, total + value["v"]
            groups[value["g"]] = [count, total]
            await grouped.send(key=value["g"], value={"n": value["v"], "c": count, "t": total})
