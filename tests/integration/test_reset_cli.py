"""``onceflow reset`` on a real Kafka: its effects, its checks, and recovery from a kill at any
step.
"""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path

import pytest
from confluent_kafka import Consumer, TopicPartition

from harness.commands.command_line import find_advised_command
from harness.commands.operated_app import (
    TOTALS,
    AppWithWorkers,
    OperatedApp,
    apps_in_folder,
    running_coordinator,
)
from harness.sinks.sqlite_participant import SqliteParticipant, committed_rows
from onceflow import limits
from onceflow.decisions.commit.offset_metadata_codec import CommitMarker
from onceflow.engine.clients.kafka_clients import transactional_id
from onceflow.errors import Unreachable
from onceflow.ids import BranchId, CommitEpoch, Incarnation, Partition
from onceflow.kafka.cli_transaction_writer import CliTransactionWriter
from onceflow.kafka.committed_offsets import commit_as_non_member
from onceflow.kafka.configuration import ClientConfig
from onceflow.operate.reset import execute
from onceflow.operate.state import changelog_writer
from onceflow.operate.stopped_app import inspection, lockout
from onceflow.operate.stopped_app.guards import RESET_GUARD
from onceflow.sinks.gid import Scope
from onceflow.state.store_directory import StoreDirectory

pytestmark = pytest.mark.kafka

ROWS = [(b"a", b"1", 0, 5_000), (b"b", b"2", 0, 6_000), (b"a", b"3", 0, 7_000)]
OUTPUTS = [["a", 1, [1], 1], ["b", 2, [2], 1], ["a", 4, [1, 3], 2]]


class Shop(AppWithWorkers):
    """The application, as commands see it and as workers run it."""

    def __init__(self, folder, kafka, app_id):
        # An agent's default name includes its module, which these commands import under an alias.
        program = TOTALS.replace("@app.agent(source)", '@app.agent(source, name="add")')
        super().__init__(folder, kafka, app_id, program, 1)
        self.source = self.topic(f"{app_id}-in")

    def committed(self):
        """Offset and metadata of the input."""
        settings = {"bootstrap.servers": self.bootstrap, "group.id": self.app_id}
        consumer = Consumer(settings)
        (row,) = consumer.committed([TopicPartition(self.source, 0)], 20)
        consumer.close()
        return row.offset, row.metadata

    def outputs(self, wanted):
        rows = self.program.wait_values(f"{self.app_id}-out", wanted)
        return [json.loads(value) for _, _, value in rows]

    def work(self, name, wanted):
        """Run a worker until there are so many outputs in all, and stop it."""
        worker = self.program.start(name)
        found = self.outputs(wanted)
        worker.stop()
        return found

    def live(self):
        """How many rows the tables have."""
        tables = ("totals", "tags", "counts")
        return [len(self.build_document("state", "scan", "APP", name)["rows"]) for name in tables]


@pytest.fixture
def shop(tmp_path, kafka, unique):
    with apps_in_folder(tmp_path) as made:
        made.append(Shop(tmp_path, kafka, unique("reset")))
        yield made[0]


def test_an_application_starts_from_scratch_even_after_a_reset_killed_at_any_step(
    shop, monkeypatch
):
    StoreDirectory(shop.datadir / "v1" / "onceflow" / "1-0").release()
    shop.program.send(shop.source, ROWS)
    worker = shop.program.start("w")
    assert shop.outputs(3) == OUTPUTS

    # While a worker runs nothing is done, and it is said what to do.
    code, _, err = shop.run("reset", "APP", "--execute")
    assert (code, "stop all workers" in err, "Nothing was changed" in err) == (4, True, True)
    worker.stop()

    planned = shop.build_document("reset", "APP")
    (move,) = [each for each in planned["offsets"] if each["topic"] == shop.source]
    assert (planned["app"], planned["is_executed"], move["to"]) == (shop.app_id, False, 0)
    assert move["from"] == 3
    assert [each["table"] for each in planned["tables"]] == ["counts", "tags", "totals"]
    assert shop.committed()[0] == 3
    assert shop.live() == [2, 3, 2]

    # Killed behind the guard, in the middle of the changelogs, and before the last commit.
    for step in (
        "_empty_changelogs",
        "ChangelogRowWriter",
        "remove_stores",
        "commit_as_non_member",
    ):
        _interrupt(monkeypatch, step)
        code, _, err = shop.run("reset", "APP", "--execute")
        assert code == 3, err
        monkeypatch.undo()
        assert shop.committed()[1].startswith(RESET_GUARD)
    assert shop.build_document("reset", "APP")["is_unfinished"] is True

    done = shop.build_document("reset", "APP", "--execute")
    assert (done["is_executed"], done["is_unfinished"]) == (True, False)
    (directory,) = done["directories"]
    assert list(Path(directory).iterdir()) == []
    assert shop.committed() == (0, "")
    assert shop.live() == [0, 0, 0]

    # A worker whose stores are from before comes to the same as one without any.
    assert shop.work("w", 6)[3:] == OUTPUTS

    # As long as a reset is unfinished no worker takes a record.
    _interrupt(monkeypatch, "_empty_changelogs")
    assert shop.run("reset", "APP", "--execute")[0] == 3
    refused = shop.program.start("w")
    assert refused.wait() == 4
    assert "unfinished onceflow reset" in refused.log()


def _find_module(step):
    return execute if step in vars(execute) else lockout


def _interrupt(monkeypatch, step):
    """Let a reset end where it would take this step for the last time."""
    real = getattr(_find_module(step), step)
    calls = []

    def interrupted(*arguments):
        calls.append(step)
        # The guard is the first commit, and has to stand.
        if step == "commit_as_non_member" and len(calls) == 1:
            return real(*arguments)
        # Some changelogs are emptied, others are not.
        if step == "ChangelogRowWriter" and len(calls) == 1:
            return real(*arguments)
        message = f"killed in {step}"
        raise Unreachable(message)

    monkeypatch.setattr(_find_module(step), step, interrupted)


def test_a_reset_accepts_start_offsets_and_waits_for_open_transactions(shop):
    shop.program.send(shop.source, ROWS)
    found = shop.build_document("reset", "APP", "--to", "6000", "--execute")
    assert [(each["from"], each["to"]) for each in found["offsets"]] == [(None, 1)]
    found = shop.build_document("reset", "APP", "--to", "latest")
    assert [(each["from"], each["to"]) for each in found["offsets"]] == [(1, 3)]
    found = shop.build_document("reset", "APP", "--offset", f"{shop.source}:0=2", "--execute")
    assert shop.committed() == (2, "")
    code, out, err = shop.run("reset", "APP", "--at-end", shop.source)
    assert (code, "nothing was changed" in err, shop.source in out) == (0, True, True)
    for wrong in (["--offset", f"{shop.source}:0=4"], ["--offset", "x"], ["--at-end", "other"]):
        code, _, err = shop.run("reset", "APP", *wrong)
        assert (code, "Nothing was changed" in err) == (2, True)

    held = CommitMarker(Incarnation("dead"), CommitEpoch(3)).encode()
    config = ClientConfig(shop.bootstrap)
    commit_as_non_member(config, shop.app_id, {Partition(shop.source, 0): (2, held)})
    assert shop.build_document("reset", "APP", "--execute")["fenced"] == ["dead"]
    assert shop.committed() == (0, "")

    changelog = shop.topic(f"{shop.app_id}-totals-changelog", **{"cleanup.policy": "compact"})
    hanging = shop.send(changelog, [(b'"a"', b"1", 0, None)], f"{shop.app_id}.w.0")
    code, _, err = shop.run("reset", "APP", "--execute")
    assert (code, f"open on {changelog}[0]" in err) == (4, True)
    hanging.abort_transaction(30)
    assert shop.build_document("reset", "APP", "--execute")["offsets"][0]["to"] == 0


def test_a_reset_that_was_killed_in_a_transaction_does_not_wait_for_it(shop):
    changelog = shop.topic(f"{shop.app_id}-totals-changelog", **{"cleanup.policy": "compact"})
    shop.send(changelog, [(b'"a"', b"1", 0, None)])
    shop.send(changelog, [(b'"a"', None, 0, None)], transactional_id(shop.app_id, "reset"))
    # By itself that transaction ends after ten minutes; who reads the changelog gives up before.
    done = shop.build_document("reset", "APP", "--execute")
    assert [(each["table"], each["rows"]) for each in done["tables"]] == [("totals", 1)]
    assert shop.build_document("state", "scan", "APP", "totals")["rows"] == []


def test_a_stalled_reset_changes_nothing_after_another_reset_finished(shop, monkeypatch):
    changelog = shop.topic(f"{shop.app_id}-totals-changelog", **{"cleanup.policy": "compact"})
    shop.topic(f"{shop.app_id}-tags-changelog", **{"cleanup.policy": "compact"})
    shop.send(changelog, [(b'"a"', b"1", 0, None), (b'"b"', b"1", 0, None)])
    # Each commit spends the writer, as one does that takes long, so that it takes its id anew.
    monkeypatch.setattr(limits, "SLOW_END_TXN_S", 0.0)
    monkeypatch.setattr(changelog_writer, "TRANSACTION_ROWS_MAX", 1)
    take_over, calls = CliTransactionWriter.take_over, []

    def take_over_late(writer):
        calls.append(writer)
        if len(calls) == 2:
            shop.build_document("reset", "APP", "--execute")
            shop.send(changelog, [(b'"b"', b"2", 0, None)])
        take_over(writer)

    monkeypatch.setattr(CliTransactionWriter, "take_over", take_over_late)
    code, _, err = shop.run("reset", "APP", "--execute")
    assert (code, "Another reset" in err) == (4, True)
    assert [
        row["value"] for row in shop.build_document("state", "scan", "APP", "totals")["rows"]
    ] == [2]


@pytest.mark.parametrize("step", ["_empty_changelogs", "remove_stores"])
def test_a_reset_that_another_overtook_leaves_stores_and_offsets(shop, monkeypatch, step):
    shop.program.send(shop.source, ROWS)
    store = shop.datadir / "v1" / "onceflow" / "1-0"
    StoreDirectory(store).release()
    real, calls = getattr(_find_module(step), step), []

    def overtaken(*arguments):
        done = real(*arguments)
        calls.append(step)
        if len(calls) == 1:
            shop.build_document("reset", "APP", "--to", "latest", "--execute")
            StoreDirectory(store).release()
        return done

    monkeypatch.setattr(_find_module(step), step, overtaken)
    code, _, err = shop.run("reset", "APP", "--execute")
    assert (code, "Another reset" in err) == (4, True)
    assert shop.committed() == (3, "")
    assert store.exists()


SINK = """
    import onceflow
    from harness.sinks.sqlite_participant import SqliteParticipant

    app = onceflow.App(APP, broker=BROKER, datadir=DATADIR)
    sink = SqliteParticipant(ROWS, name="rows")

    @app.agent(app.topic(app.conf.id + "-in"), sink=[sink])
    async def copy(stream):
        async for value in stream:
            yield {"value": value}
"""


def test_a_prepared_branch_of_a_sink_is_in_doubt(tmp_path, kafka, unique, monkeypatch):
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.chdir(tmp_path)
    rows = str(tmp_path / "rows.db")
    app_id = unique("reset")
    shop = OperatedApp(tmp_path, kafka, app_id, SINK.replace("ROWS", repr(rows)))
    shop.topic(f"{app_id}-in")
    sink = SqliteParticipant(rows, name="rows")
    sink.open(Scope.of(shop.admin.list_topics(timeout=600).cluster_id, app_id))
    sink.prepare(BranchId(Incarnation("dead"), CommitEpoch(7)), [sink.encode({"value": 7})])
    with running_coordinator(shop.datadir):
        code, _, err = shop.run("reset", "APP", "--execute", "--timeout", "600")
        assert (code, "7@dead" in err, "onceflow txn resolve" in err) == (4, True, True)
        values = {"MODULE:APP": "APP", "TRANSACTION": "7@dead", "OUTCOME": "abort"}
        for part in ("txn list", "txn resolve"):
            words = [values.get(word, word) for word in find_advised_command(err, part)]
            assert "7@dead" in str(shop.build_document(*words, "--timeout", "600"))
        assert (sink.branches(), committed_rows(rows, "rows")) == ([], [])
        assert (
            shop.build_document("reset", "APP", "--execute", "--timeout", "600")["is_executed"]
            is True
        )
    sink.close()
    shop.forget()


def test_an_entry_is_set_or_deleted_manually_while_no_worker_runs(shop, monkeypatch):
    change = "state", "set", "APP", "totals", "a", "300"
    shop.program.send(shop.source, ROWS)
    assert shop.work("w", 3) == OUTPUTS

    # A worker that starts when the command has looked is noticed, and goes on as if nothing was.
    look = inspection.read_app_state

    async def late(*given):
        found = await look(*given)
        shop.program.start("w")
        shop.program.send(shop.source, [(b"b", b"1", 0, 8_000)])
        await asyncio.to_thread(shop.outputs, 4)
        return found

    monkeypatch.setattr(inspection, "read_app_state", late)
    code, _, err = shop.run(*change, "--execute")
    assert (code, "started while the command was running" in err) == (4, True), err
    monkeypatch.undo()
    shop.program.send(shop.source, [(b"b", b"1", 0, 8_000)])
    assert [total for _, total, *_ in shop.outputs(5)] == [1, 2, 4, 3, 4]
    code, _, err = shop.run(*change, "--execute")
    assert (code, "stop all workers" in err) == (4, True)
    shop.program.workers[-1].stop()

    row = {"table": "totals", "partition": 0, "key": "a", "before": 4, "after": 300}
    assert shop.build_document(*change) == {**row, "is_executed": False}
    assert shop.build_document(*change, "--execute") == {**row, "is_executed": True}
    assert shop.build_document("state", "delete", "APP", "totals", "b", "--execute")["before"] == 4
    for refused in (["set", "APP", "totals", "a", "much"], ["delete", "APP", "tags", "a"]):
        code, _, err = shop.run("state", *refused, "--execute")
        assert (code, "Nothing was changed" in err) == (2, True), err
    shop.program.send(shop.source, ROWS)
    assert [total for _, total, *_ in shop.work("w", 8)[5:]] == [301, 2, 304]


@pytest.mark.parametrize("set_up", ["pass", "import asyncio; await asyncio.sleep(2.5)"])
def test_an_agent_is_paused_and_resumed(shop, set_up):
    path, head = shop.program.directory / "program.py", "async def add(stream):"
    assert head in path.read_text()
    path.write_text(path.read_text().replace(head, f"{head}\n    {set_up}"))
    code, _, err = shop.run("agent", "pause", "APP", "add")
    assert (code, "does not exist" in " ".join(err.split())) == (3, True)
    shop.program.send(shop.source, ROWS)
    shop.work("w", 3)
    code, _, err = shop.run("agent", "pause", "APP", "nobody")
    assert (code, "Nothing was changed" in err) == (2, True)
    code, _, err = shop.run("agent", "pause", "APP", "add")
    assert (code, "warning" in err) == (0, False)
    shop.program.send(shop.source, ROWS)
    worker = shop.program.start("w")
    worker.wait_log('"task_running"')
    time.sleep(5)  # An agent that was not paused would commit right after its set-up.
    assert len(shop.outputs(3)) == 3
    assert shop.run("agent", "resume", "APP", "add")[0] == 0
    assert len(shop.outputs(6)) == 6
    worker.stop()
