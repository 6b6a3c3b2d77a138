"""An application resumes at its exact position after Kafka expired its committed offsets.

Deleting the consumer group has the same effect as a week of inactivity.
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing, nullcontext
from pathlib import Path

import pytest
from confluent_kafka import KafkaException

from harness.commands.operated_app import OperatedApp, running_coordinator
from harness.waiting import until
from harness.workers.app_workers import Program

pytestmark = pytest.mark.kafka

KINDS = ["tables", "none", "two_phase", "outbox"]

BODY = """
    source = app.topic(app.conf.id + "-in", value_type=str, value_serializer="raw", partitions=1)
    out = app.topic(app.conf.id + "-out", value_serializer="raw", partitions=1)
    totals = app.Table("totals", default=int, partitions=1) if KIND == "tables" else None
    sinks = [out]
    if KIND == "two_phase":
        sinks = [SqliteParticipant("sink.db")]
    elif KIND == "outbox":
        sinks = [SQLite("sink.db", table="t", create_table={"word": "TEXT"}, name="box")]

    @app.agent(source, sink=sinks)
    async def count(stream):
        async for word in stream:
            if totals is not None:
                totals[word] += 1
                word = f"{word}{totals[word]}"
            yield word.encode() if sinks == [out] else {"word": word}
"""
HEAD = """
    import os
    import onceflow
    from harness.sinks.sqlite_participant import SqliteParticipant
    from onceflow.sinks import SQLite

    KIND = os.environ["KIND"]
"""
WORKER = (
    HEAD
    + """
    app = onceflow.App(
        os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=1,
        consumer_auto_offset_reset=os.environ["RESET"],
    )
"""
    + BODY
)
OPERATED = (
    HEAD
    + "    app = onceflow.App(APP, broker=BROKER, datadir=DATADIR, topic_partitions=1)\n"
    + BODY
)


class Shop(OperatedApp):
    """An application that stands still for long, now and then."""

    def __init__(self, folder, kafka, app_id, kind):
        super().__init__(folder, kafka, app_id, OPERATED)
        self.folder, self.kind = folder, kind
        self.source = self.topic(f"{app_id}-in")
        self.program = Program(folder, WORKER, bootstrap=kafka.bootstrap, app_id=app_id)

    def start(self, reset="earliest"):
        tests = str(Path(__file__).parents[1])
        return self.program.start(
            "w",
            KIND=self.kind,
            RESET=reset,
            PYTHONPATH=os.pathsep.join([tests, os.environ.get("PYTHONPATH", "")]),
            ONCEFLOW_COORDINATOR="127.0.0.1:9",
            ONCEFLOW_SESSION_TIMEOUT_MS="6000",
        )

    def arrive(self, count):
        self.program.send(self.source, [(None, b"a", 0, None)] * count)

    def seen(self):
        """What it has done."""
        if self.kind in {"tables", "none"}:
            return [value.decode() for _, _, value in self.program.wait_values(self.out, 0)]
        table = {"two_phase": "appended", "outbox": "t"}[self.kind]
        with closing(sqlite3.connect(self.folder / "sink.db")) as connection:
            return ["a" for _ in connection.execute(f"SELECT * FROM {table}")]

    @property
    def out(self):
        return f"{self.app_id}-out"

    def has_done(self, count):
        """Wait until it has done so much, and check that each was done once."""
        numbered = [f"a{n}" for n in range(1, count + 1)]
        wanted = numbered if self.kind == "tables" else ["a"] * count
        until(lambda: len(self.seen()) >= count, self.program.tails)
        assert self.seen() == wanted

    def delete_offsets(self):
        """Let Kafka delete the group's offsets, as soon as its last member has left."""

        def is_deleted():
            try:
                self.admin.delete_consumer_groups([self.app_id])[self.app_id].result(20)
            except KafkaException:
                return False
            return True

        until(is_deleted)


@pytest.fixture
def shop(request, tmp_path, kafka, unique, monkeypatch):
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KIND", request.param)
    made = Shop(tmp_path, kafka, unique("still"), request.param)
    yield made
    made.program.stop_all()
    made.forget()


def cases():
    for kind in KINDS:
        for reset in ("earliest", "latest"):
            marks = () if (kind, reset) == ("tables", "latest") else pytest.mark.long
            yield pytest.param(kind, reset, marks=marks)


@pytest.mark.parametrize(("shop", "reset"), list(cases()), indirect=["shop"])
def test_a_stopped_application_resumes_at_its_position_after_offsets_expire(shop, reset):
    worker = shop.start(reset)
    worker.wait_ready()
    shop.arrive(3)
    shop.has_done(3)
    assert worker.stop() == 0
    shop.delete_offsets()
    shop.arrive(2)
    worker = shop.start(reset)
    shop.has_done(5)
    assert worker.stop() == 0


@pytest.mark.long
@pytest.mark.parametrize("shop", KINDS, indirect=True)
def test_a_killed_application_with_expired_offsets_exits_and_suggests_a_reset(shop):
    worker = shop.start()
    worker.wait_ready()
    shop.arrive(3)
    shop.has_done(3)
    worker.kill()
    shop.delete_offsets()
    refused = shop.start()
    assert refused.wait() == 4, refused.tail()
    assert "onceflow reset MODULE:APP --keep-tables --to kept --execute" in refused.log()
    command = ["reset", "APP", "--keep-tables", "--to", "kept", "--execute", "--accept"]
    with running_coordinator(shop.datadir) if shop.kind == "two_phase" else nullcontext():
        # Refused until the session of the worker that left has ended.
        until(lambda: shop.run(*command)[0] == 0)
    shop.start()
    shop.arrive(1)
    # What came after the last position that is known takes effect twice, as was said.
    until(lambda: len(shop.seen()) >= 4, shop.program.tails)
