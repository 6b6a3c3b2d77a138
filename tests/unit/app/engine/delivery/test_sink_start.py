"""How sinks are found and opened when a worker starts, and what is reported to the coordinator."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from harness.awaiting import until
from harness.sinks.small_apps import copy_into, feed, new_app
from harness.sinks.sqlite_participant import SqliteParticipant
from onceflow.coordinator.findings import Finding
from onceflow.decisions.commit import prepared_txn_recovery as bs
from onceflow.decisions.commit.offset_metadata_codec import parse_marker
from onceflow.engine.delivery.two_phase_participants import TwoPhaseSinkSet
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError, ParticipantUnavailable
from onceflow.ids import BranchId, CommitEpoch, Partition
from onceflow.sinks.gid import Scope, format_gid
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import MemoryLog, create_client_factories


@pytest.fixture
def path(tmp_path):
    return tmp_path / "sink.db"


# -- start --


async def test_a_worker_does_not_start_where_a_sink_cannot_be_opened(path):
    app, words = new_app()
    sinks = [SqliteParticipant(path), SqliteParticipant(path.parent / "no" / "sink.db", "other")]

    copy_into(app, words, *sinks)

    runtime = get_runtime(app)
    runtime.clients.factories = create_client_factories(MemoryLog())
    with pytest.raises(ParticipantUnavailable, match="unable to open"):
        await runtime.participants.start()
    await runtime.participants.stop()
    assert [each.calls for each in sinks] == [["open"], ["open"]]


# -- what the coordinator's group is told --


class Told:
    """Takes what would be told to a group."""

    def __init__(self):
        self.calls = []

    def __getattr__(self, name):
        return lambda *what: self.calls.append((name, *what))

    async def stop(self, _bound_s):
        self.calls.append(("stop",))

    async def flush(self, _bound_s):
        self.calls.append(("flush",))


async def test_each_two_phase_epoch_is_reported_to_the_coordinator(tmp_path, path):
    app, words = new_app()
    sink = SqliteParticipant(path)

    copy_into(app, words, sink)

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        get_runtime(app).coordinator_reports.reporter = told = Told()
        await feed(driver, "a")
        await driver.settle()
        await until(lambda: not get_runtime(app).epochs.two_phase.in_doubt)
        sink.fail = [ParticipantUnavailable("down")]
        await feed(driver, "b")
        await driver.settle()
    steps = [call for call in told.calls if call[0] not in {"report_offsets", "stop"}]
    assert [call[0] for call in steps] == [
        *("report_begun", "report_prepared", "committed", "report_ended"),
        *("report_begun", "report_aborted", "report_ended"),
        *("report_begun", "report_prepared", "committed", "report_ended"),
    ]
    _, branch, partitions, gids, marker = steps[1]
    assert {Partition("words", 0), Partition("words", 1)} <= partitions
    assert [name for name, _ in gids] == ["lite"]
    assert gids[0][1] == format_gid(Scope.of("memory", "sinks"), branch, "lite")
    assert parse_marker(marker).with_participants == branch.commit_epoch
    assert {call[1] for call in steps[:4]} == {branch}
    assert [call for call in told.calls if call[0] == "report_offsets"]


async def test_heuristic_outcomes_are_reported_to_the_coordinator(tmp_path, path):
    app, _ = new_app()
    runtime = get_runtime(app)
    runtime.coordinator_reports.reporter = told = Told()
    branch = BranchId(runtime.context.incarnation, CommitEpoch(3))
    await runtime.coordinator_reports.report_missing([("lite", branch)], "it is lost")
    lost = ("report_heuristic", branch, "lite", Finding.BRANCH_MISSING, "it is lost")
    assert told.calls == [lost, ("flush",)]
    behind = bs.SinkKafkaMismatchFound(
        "it is behind", "lite", branch, bs.SinkKafkaMismatchKind.BEHIND
    )
    await runtime.coordinator_reports.report_contradiction(behind)
    found = ("report_heuristic", branch, "lite", Finding.ROW_BEHIND, "it is behind")
    assert told.calls[2:] == [found, ("flush",)]


def configured(*agents):
    app = SimpleNamespace(agents=dict(enumerate(agents)))
    return TwoPhaseSinkSet(
        SimpleNamespace(app=app, upgrade=None), None, None, None
    )._collect_two_phase_sinks()


def test_sinks_are_identified_by_name(path):
    app, words = new_app()
    one, other = SqliteParticipant(path), SqliteParticipant(path)

    async def fun(stream):
        async for word in stream:
            yield {"word": word}

    def agent(name, *sinks, channel=words):
        return app.agent(channel, name=name, sink=sinks)(fun)

    assert configured(agent("a", one), agent("b", one)) == {"lite": one}
    with pytest.raises(ConfigError, match="Two sinks are named lite"):
        configured(agent("c", one), agent("d", other))
    with pytest.raises(ConfigError, match="9 two-phase-commit sinks"):
        configured(agent("f", *(SqliteParticipant(path, f"s{n}") for n in range(9))))
    with pytest.raises(ConfigError, match="reads no topic"):
        configured(agent("e", one, channel=app.channel()))


async def test_an_agent_with_sinks_must_yield(path):
    app, words = new_app()

    @app.agent(words, sink=[SqliteParticipant(path)])
    async def silent(stream):
        async for _ in stream:
            pass

    with pytest.raises(ConfigError, match="does not yield any"):
        await silent._prepare_actor(silent.actor_from_stream(None), silent.beacon)


def test_a_participant_added_later_counts_once(path):
    app, words = new_app()
    sink = SqliteParticipant(path)

    @app.agent(words)
    async def copy(stream):
        async for word in stream:
            yield {"word": word}

    copy.add_sink(sink)
    copy.add_sink(sink)
    copy.add_sink(print)
    assert copy.participants == [sink]
    assert copy._sinks == [print]
