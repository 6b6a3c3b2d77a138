"""Agents with two-phase sinks, on the engine over a log in memory and a sink over SQLite."""

from __future__ import annotations

import asyncio
import time
from types import SimpleNamespace

import pytest

import onceflow
from harness.awaiting import until
from harness.sinks.small_apps import copy_into, feed, new_app, rows_of, sample
from harness.sinks.sqlite_participant import SqliteParticipant, committed_rows, prepared_branches
from onceflow.decisions import error_policy
from onceflow.decisions.commit.epoch_states import EpochState
from onceflow.engine.context.upgrade_role_enforcement import UpgradeState
from onceflow.engine.delivery import prepared_txn_resolution
from onceflow.engine.delivery.paused_partitions import SinkPausedPartitions
from onceflow.engine.delivery.two_phase_participants import EpochRowBuffer
from onceflow.engine.execution.cross_thread_calls import WorkerEventLoop
from onceflow.engine.execution.input_partition import InputPartitions
from onceflow.engine.execution.stream_reader import (
    DeliveredRecords,
    FailureOffsetRange,
    StreamReader,
)
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import (
    ConfigError,
    OnceflowError,
    OutsideRecord,
    ParticipantUnavailable,
    SerializationError,
    StaleAttempt,
    Superseded,
)
from onceflow.ids import CommitEpoch, Partition
from onceflow.limits import PARTICIPANT_ROWS_BYTES_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import StructuredLogMessage
from onceflow.sinks.participant import EncodedRows
from onceflow.testing import TopologyDriver


@pytest.fixture
def path(tmp_path):
    return tmp_path / "sink.db"


# -- the happy way --


async def test_yielded_rows_are_committed_with_the_epoch(tmp_path, path):
    app, words = new_app()
    sink = SqliteParticipant(path)

    copy_into(app, words, sink)

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await feed(driver, "a", "b")
        await driver.settle()
        await feed(driver, "c")
        await driver.settle()
    assert committed_rows(path) == rows_of("abc")
    assert prepared_branches(path) == []
    # Gauges are renewed once a second, on a slow machine in the middle of an epoch.
    get_runtime(app).epochs.two_phase.update_metrics()
    assert sample(app, "onceflow_branches_in_doubt") == 0
    assert sample(app, "onceflow_branch_oldest_age_seconds") == 0
    text = get_runtime(app).context.metrics.render_prometheus().decode()
    for metric in ("onceflow_branch_prepare_seconds", "onceflow_branch_commit_seconds"):
        assert f'{metric}_count{{participant="lite"}} 2.0' in text
    assert sample(app, "onceflow_transaction_duration_seconds_count", phase="prepare") == 2


async def test_every_participant_prepares_each_epoch_that_has_rows_for_one(tmp_path, path):
    app, words = new_app()
    sinks = [SqliteParticipant(path, "one"), SqliteParticipant(path, "two", key="word")]

    @app.agent(words, sink=sinks[:1])
    async def first(stream):
        async for word in stream:
            if word != "none":
                yield {"word": word}

    @app.agent(words, sink=sinks[1:])
    async def second(stream):
        async for word in stream:
            if word == "both":
                yield {"word": word}

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await feed(driver, "x")
        await driver.settle()
        await feed(driver, "none")
        await driver.settle()
        await feed(driver, "both")
        await driver.settle()
    prepared = [[call for call in each.calls if call[0] == "prepare"] for each in sinks]
    assert prepared[0] == prepared[1]
    assert len(prepared[0]) == 2, "an epoch without rows prepares nothing"
    assert committed_rows(path, "one") == rows_of(["x", "both"])
    assert committed_rows(path, "two") == rows_of(["both"])


async def test_batches_and_lists_yield_rows_of_many_records(tmp_path, path):
    app, words = new_app()
    sink = SqliteParticipant(path)

    @app.agent(words, sink=[sink])
    async def copy(stream):
        async for batch in stream.batches():
            yield [{"word": value.decode().strip('"')} for value in batch.values]

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await feed(driver, *"abcdef")
        await driver.settle()
    assert committed_rows(path) == rows_of("abcdef")


async def test_rows_of_lists_are_blamed_on_all_their_records(tmp_path, path):
    app, words = new_app(on_error="skip", retry_backoff_ms=1)
    sink = SqliteParticipant(path, refuse="c")

    @app.agent(words, sink=[sink])
    async def copy(stream):
        async for several in stream.take(3, within=0.05):
            for word in several:
                yield {"word": word}

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await feed(driver, *"abcdef")
        await driver.settle()
    assert committed_rows(path) == rows_of("abdef")


async def test_rows_of_a_repartitioned_stream_commit_with_its_own_records(tmp_path, path):
    app, words = new_app(on_error="dead_letter", retry_backoff_ms=1)
    sink = SqliteParticipant(path, refuse="bad")

    @app.agent(words, sink=[sink])
    async def copy(stream):
        async for word in stream.group_by(lambda word: word[0], name="first"):
            yield {"word": word}

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await feed(driver, "a", "bad", "c")
        await driver.settle()
        [dead] = driver.outputs("sinks-dead-letter")
        assert dict(dead.headers)["onceflow-topic"].endswith(b"-first-repartition")
    assert sorted(row["word"] for row in committed_rows(path)) == ["a", "c"]


async def test_concurrent_actors_yield_rows_of_their_own_records(tmp_path, path):
    app, words = new_app(retry_backoff_ms=1)
    sink = SqliteParticipant(path)

    @app.agent(words, sink=[sink], concurrency=3)
    async def copy(stream):
        async for word in stream:
            await asyncio.sleep(0.001)
            yield {"word": word}

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await feed(driver, *"abcdefgh")
        await driver.settle()
    assert sorted(row["word"] for row in committed_rows(path)) == list("abcdefgh")


async def test_faust_sinks_and_participants_can_be_combined(tmp_path, path):
    app, words = new_app()
    copies = app.topic("copies", value_serializer="json")
    called = []

    copy_into(app, words, copies, SqliteParticipant(path), called.append)

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await feed(driver, "a")
        await driver.settle()
        assert len(driver.outputs("copies")) == 1
    assert called == committed_rows(path) == rows_of("a")


# -- rows that go wrong --


async def test_a_value_that_cannot_become_rows_fails_its_record(tmp_path, path):
    app, words = new_app(on_error="dead_letter", retry_backoff_ms=1)

    @app.agent(words, sink=[SqliteParticipant(path)])
    async def copy(stream):
        async for word in stream:
            yield {"word": word} if word != "bad" else word

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await feed(driver, "a", "bad", "b")
        await driver.settle()
        [dead] = driver.outputs("sinks-dead-letter")
        assert dead.value == b'"bad"'
    assert committed_rows(path) == rows_of("ab")


@pytest.mark.parametrize("how", ["refuse", "refuse_silently"])
@pytest.mark.parametrize("on_error", ["retry", "dead_letter"])
async def test_a_rejected_row_blames_its_record_and_no_other(tmp_path, path, how, on_error):
    app, words = new_app(on_error=on_error, retries_max=2, retry_backoff_ms=1)
    sink = SqliteParticipant(path, **{how: "bad"})

    copy_into(app, words, sink)

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await feed(driver, "a", "bad", "b")
        await feed(driver, "c", partition=1)
        await driver.settle()
        assert [dead.value for dead in driver.outputs("sinks-dead-letter")] == [b'"bad"']
    assert sorted(row["word"] for row in committed_rows(path)) == ["a", "b", "c"]
    assert prepared_branches(path) == []


async def test_a_rejected_row_stops_the_worker_if_the_agents_policy_is_stop(tmp_path, path):
    app, words = new_app(on_error="stop")

    copy_into(app, words, SqliteParticipant(path, refuse="bad"))

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await feed(driver, "bad")
        with pytest.raises(OnceflowError, match="bad"):
            await driver.settle()


async def test_rows_of_an_aborted_attempt_are_dropped(tmp_path, path):
    app, words = new_app(retry_backoff_ms=1)
    failed = []

    @app.agent(words, sink=[SqliteParticipant(path)])
    async def copy(stream):
        async for word in stream:
            yield {"word": word}
            if word == "b" and not failed:
                failed.append(word)
                raise ValueError(word)

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await feed(driver, "a", "b", "c")
        await driver.settle()
    assert committed_rows(path) == rows_of("abc")


def buffered(gate=None, stamp=None, *, is_finished=False):
    """A buffer with one open participant, and a reader that was handed a record."""
    gate = gate or SimpleNamespace(
        attempt_id=object(), excluded_records=set(), is_committing=False, is_read_only=False
    )
    gate.loop = WorkerEventLoop()
    rows = EpochRowBuffer(gate, UpgradeState(()))
    sized = SimpleNamespace(
        name="p", encode=lambda value: EncodedRows(1, value, None), attempt_id=gate.attempt_id
    )
    rows.opened["p"] = sized
    batch = SimpleNamespace(attempt_id=stamp or gate.attempt_id)
    record = SimpleNamespace(live=True, batch=batch)
    reader = StreamReader(
        lambda: DeliveredRecords(
            batch, FailureOffsetRange.from_offset(("words", 0), 5), is_finished, record
        )
    )
    reader.agent = "agent"
    return rows, sized, reader


def test_rows_are_buffered_per_participant_with_their_source_records():
    rows, participant, reader = buffered()
    assert not rows.has_rows()
    rows.add(participant, 10, reader)
    rows.add(participant, 20, reader)
    assert rows.has_rows()
    assert rows.size_bytes == 30
    assert [
        (each.agent, each.culprits[1], each.encoded.size_bytes) for each in rows.get_rows("p")
    ] == [
        ("agent", 5, 10),
        ("agent", 5, 20),
    ]
    assert rows.get_rows("q") == []
    rows.on_abort(None)
    assert (rows.size_bytes, rows.get_rows("p"), rows.has_rows()) == (0, [], False)


def test_rows_of_one_epoch_are_bounded():
    rows, participant, reader = buffered()
    rows.add(participant, PARTICIPANT_ROWS_BYTES_MAX, reader)
    with pytest.raises(SerializationError, match="smaller transactions"):
        rows.add(participant, 1, reader)
    assert rows.size_bytes == PARTICIPANT_ROWS_BYTES_MAX


def test_rows_without_a_record_or_from_a_stale_attempt_or_for_a_closed_sink_are_rejected():
    rows, participant, reader = buffered(is_finished=True)
    with pytest.raises(OutsideRecord):
        rows.add(participant, 1, reader)
    rows, participant, reader = buffered(stamp=object())
    with pytest.raises(StaleAttempt):
        rows.add(participant, 1, reader)
    rows, participant, reader = buffered()
    with pytest.raises(ConfigError, match="while the worker was running"):
        rows.add(SimpleNamespace(name="late"), 1, reader)
    assert not rows.has_rows()


def wait_for_rows(path):
    while not committed_rows(path):
        time.sleep(0.01)


async def test_many_rows_end_the_epoch_before_its_interval(tmp_path, path):
    app, words = new_app()
    get_runtime(app).context.settings = get_runtime(app).context.settings.model_copy(
        update={"commit_bytes": 1 << 20}
    )

    @app.agent(words, sink=[SqliteParticipant(path)])
    async def copy(stream):
        async for word in stream:
            yield {"word": word * 300_000}

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        for word in "abcdef":
            await feed(driver, word)
            await asyncio.sleep(0.01)
        await driver.until(asyncio.to_thread(wait_for_rows, path))
        await driver.settle()
    assert len(committed_rows(path)) == 6


# -- rows that are refused --


class Refusals:
    """An application with a sink that refuses some rows, and an agent beside it that fails nowhere.

    Fields:
        made: the rows that the agent yields for a word, and what it does around them.
    """

    def __init__(self, path, made, **sink):
        self.app, words = new_app(retry_backoff_ms=1)
        self.path, self.sink = path, SqliteParticipant(path, **sink)
        self.counts = self.app.Table("counts", default=int, per_partition=True)
        self.copies = self.app.topic("copies", key_type=str, value_type=str)
        self.copied = []

        @self.app.agent(words, sink=[self.sink])
        async def writing(stream):
            async for word in stream:
                async for row in made(self, word):
                    yield row

        @self.app.agent(self.app.topic("others", key_type=str, value_type=str))
        async def copying(stream):
            async for word in stream:
                self.copied.append(word)
                await self.copies.send(value=word)

    async def run(self, tmp_path, *words):
        """Process words; returns how many attempts were aborted, and the offsets of the letters."""
        async with TopologyDriver(self.app, tmp_path, sinks="real") as driver:
            await driver.feed("others", "x")
            await driver.feed_many("words", [("key", word) for word in words])
            await driver.settle()
            letters = [dict(each.headers) for each in driver.outputs("sinks-dead-letter")]
            aborted = get_runtime(self.app).inbox.machine.attempt_id.attempt
        return aborted, sorted(int(each["onceflow-offset"]) for each in letters)


async def only_yields(_, word):
    yield {"word": word if word == "good" else {word}}


async def yields_twice(_, word):
    yield {"word": word}
    yield {"word": word if word == "good" else {word}}
    yield {"word": word}


async def counts_after(program, word):
    yield {"word": word if word == "good" else {word}}
    program.counts["all"] += 1


async def counts_before(program, word):
    program.counts["all"] += 1
    yield {"word": word if word == "good" else {word}}


async def raises(_, word):
    if word != "good":
        raise SerializationError(word)
    yield {"word": word}


@pytest.mark.parametrize("made", [only_yields, yields_twice, counts_after])
async def test_rows_that_a_sink_cannot_accept_are_dead_lettered_without_an_abort(
    tmp_path, path, made
):
    program = Refusals(path, made)
    words = ["bad", "good", "bad", "bad", "good"]
    assert await program.run(tmp_path, *words) == (0, [0, 2, 3])
    rows_each = 3 if made is yields_twice else 1
    assert committed_rows(path) == rows_of(["good"] * 2 * rows_each)
    assert program.copied == ["x"]


async def test_table_writes_for_a_rejected_row_are_undone_with_one_abort(tmp_path, path):
    program = Refusals(path, counts_before)
    async with TopologyDriver(program.app, tmp_path, sinks="real") as driver:
        await driver.feed_many("words", [("key", word) for word in ("good", "bad", "good")])
        await driver.settle()
        assert driver.table("counts") == {"all": 2}
        assert len(driver.outputs("sinks-dead-letter")) == 1
        assert get_runtime(program.app).inbox.machine.attempt_id.attempt == 1
    assert committed_rows(path) == rows_of(["good", "good"])


async def yields_plainly(_, word):
    yield {"word": word}


async def yields_and_sends(program, word):
    yield {"word": word}
    await program.copies.send(value=word)


@pytest.mark.parametrize(("made", "aborted"), [(yields_plainly, 0), (yields_and_sends, 1)])
async def test_all_rows_that_only_the_database_rejects_are_dead_lettered_together(
    tmp_path, path, made, aborted
):
    program = Refusals(path, made, refuse="bad", lasting=True)
    words = ["bad", "good", "bad", "bad", "good"]
    assert await program.run(tmp_path, *words) == (aborted, [0, 2, 3])
    assert committed_rows(path) == rows_of(["good", "good"])


class Overdrawn:
    """Equals each balance that a sink with such a CHECK refuses."""

    def __eq__(self, value):
        return isinstance(value, int) and value < 0

    __hash__ = None


@pytest.mark.parametrize("on_error", ["retry", "skip"])
async def test_a_row_rejected_because_of_a_rejected_records_state_is_not_dead_lettered(
    tmp_path, path, on_error
):
    app, _ = new_app(on_error=on_error, retry_backoff_ms=1)
    balances = app.Table("balances", default=int)

    @app.agent(
        app.topic("payments", key_type=str, value_type=int),
        sink=[SqliteParticipant(path, refuse=Overdrawn(), lasting=True)],
    )
    async def book(stream):
        async for key, cents in stream.items():
            balances[key] += cents
            yield {"balance": balances[key]}

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        payments = [1, *[-9] * 20, 1, 1]
        await driver.feed_many("payments", [("ann", cents) for cents in payments])
        await driver.settle()
        assert driver.table("balances") == {"ann": 3}
    assert committed_rows(path) == [{"balance": 1}, {"balance": 2}, {"balance": 3}]


async def test_rows_of_a_sink_that_rejects_all_are_eventually_dead_lettered_together(
    tmp_path, path
):
    async def counts_and_yields(program, word):
        program.counts["all"] += 1
        yield {"word": word}

    program = Refusals(path, counts_and_yields, refuse="bad", lasting=True)
    aborted, letters = await program.run(tmp_path, *["bad"] * 100)
    assert letters == [*range(100)]
    assert aborted == error_policy.PERMANENT_AFTER_FAILURES + 1


async def test_rows_rejected_with_a_transient_error_are_retried(tmp_path, path):
    program = Refusals(path, yields_plainly, refuse="bad")
    aborted, letters = await program.run(tmp_path, "good", "bad", "good")
    assert letters == [1]
    assert aborted == 4
    assert committed_rows(path) == rows_of(["good", "good"])


async def test_an_agent_that_keeps_failing_the_same_way_is_restarted_without_an_abort(
    tmp_path, path, monkeypatch
):
    monkeypatch.setattr(error_policy, "PERMANENT_AFTER_FAILURES", 1)
    program = Refusals(path, raises)
    aborted, letters = await program.run(tmp_path, "bad", "good", *["bad"] * 20, "good")
    assert letters == [0, *range(2, 22)]
    assert aborted == 0
    assert committed_rows(path) == rows_of(["good", "good"])


# -- participants that fail --


async def test_an_unresponsive_participant_is_retried_until_all_is_committed(tmp_path, path):
    app, words = new_app()
    sink = SqliteParticipant(path)

    copy_into(app, words, sink)

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        down = ParticipantUnavailable("down")
        # The PREPARE, then its roll-back once, then the commit of the next attempt once.
        sink.fail = [down, down, None, None, None, down]
        await feed(driver, "a")
        await driver.settle()
    assert committed_rows(path) == rows_of("a")
    assert prepared_branches(path) == []
    assert sample(app, "onceflow_participant_failures_total", participant="lite") == 3


async def test_a_prepare_that_arrives_after_its_attempt_was_rolled_back_is_found(tmp_path, path):
    app, words = new_app()

    class Late(SqliteParticipant):
        late = None

        def prepare(self, branch, rows):
            if self.late is None:
                self.late = (branch, rows)
                raise ParticipantUnavailable("the answer was lost")
            super().prepare(branch, rows)

        def roll_back(self, branch):
            super().roll_back(branch)
            if ("roll_back", branch.commit_epoch) not in self.calls[:-1]:
                super().prepare(*self.late)

    sink = Late(path)

    copy_into(app, words, sink)

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await feed(driver, "a")
        await driver.settle()
    assert committed_rows(path) == rows_of("a")
    assert prepared_branches(path) == []
    assert sample(app, "onceflow_branches_resolved_total", outcome="rolled_back") == 1


async def test_a_sink_that_is_down_stops_the_partitions_that_need_it_and_no_others(
    tmp_path, path, caplog
):
    app = onceflow.App("sinks", topic_partitions=1)
    words, others = app.topic("words", value_type=str), app.topic("others", value_type=str)
    copies = app.topic("copies", value_type=str)
    sink = SqliteParticipant(path)

    @app.agent(words, sink=[sink])
    async def writing(stream):
        async for word in stream:
            yield {"word": word}

    @app.agent(others)
    async def copying(stream):
        async for word in stream:
            await copies.send(value=word)

    def copied():
        return [record.value for record in driver.outputs("copies")]

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        sink.down = True
        await driver.feed("words", "a")
        await driver.feed("others", "x")
        settling = asyncio.ensure_future(driver.settle())
        await until(lambda: copied() == [b'"x"'])
        await driver.feed("others", "y")
        await until(lambda: copied() == [b'"x"', b'"y"'])
        held = get_runtime(app).epochs.paused.partitions
        assert [each.topic for each in held] == ["words"]
        get_runtime(app).epochs.two_phase.update_metrics()
        assert sample(app, "onceflow_partitions_held_back") == 1
        assert not settling.done()
        sink.down = False
        await settling
        assert copied() == [b'"x"', b'"y"']
    assert committed_rows(path) == rows_of("a")
    assert LogEvent.PARTITIONS_HELD_BACK in {
        record.msg.event
        for record in caplog.records
        if isinstance(record.msg, StructuredLogMessage)
    }


def test_paused_records_are_read_again_after_a_growing_backoff():
    loop = asyncio.new_event_loop()
    due, timers = [], []
    place, other = Partition("words", 0), Partition("words", 1)
    holding = SinkPausedPartitions(InputPartitions(), lambda: due.append(holding.partitions))

    async def hold():
        asyncio.get_running_loop().call_later = lambda after_s, call: (
            timers.append((after_s, call)) or SimpleNamespace(cancel=lambda: None)
        )
        holding.pause_until_available(frozenset())
        holding.start_backoff()
        assert not timers
        for _ in range(2):
            holding.pause_until_available(frozenset({place, other}))
            assert holding.partitions == {place, other}
            holding.start_backoff()
            holding.start_backoff()
            assert not holding.is_due
            timers[-1][1]()
            assert holding.is_due
            assert holding.release({place: 7}) == {place: 7}
            assert not holding.is_due
        holding.reset_backoff()
        holding.pause_until_available(frozenset({place}))
        holding.start_backoff()
        timers[-1][1]()
        holding.pause_until_available(frozenset({other}))
        assert not holding.release({place: 7}), "the trouble has begun anew"

    loop.run_until_complete(hold())
    loop.close()
    assert [after_s for after_s, _ in timers] == [0.1, 0.2, 0.1]
    assert due == [{place, other}, {place, other}, {place}]


async def test_each_pause_ends_by_itself():
    due = asyncio.Event()
    paused = SinkPausedPartitions(InputPartitions(), due.set)
    of_sink, of_row, of_record = (Partition(each, 0) for each in ("sink", "row", "record"))
    paused.pause_until_available(frozenset({of_sink}))
    paused.pause_for(frozenset({of_record, of_sink}), 0)
    paused.pause_for(frozenset({of_row}), 600)
    await due.wait()
    assert paused.release(dict.fromkeys((of_sink, of_row, of_record), 7)) == {of_record: 7}
    assert paused.partitions == {of_sink, of_row}


async def test_a_late_failure_of_an_aborted_epoch_pauses_no_partition(tmp_path, path):
    app, words = new_app()

    copy_into(app, words, SqliteParticipant(path))

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await feed(driver, "a")
        await driver.settle()
        epochs = get_runtime(app).epochs
        epochs.two_phase._pause_epoch_partitions(CommitEpoch(1), EpochState.PREPARING)
        epochs.two_phase._pause_epoch_partitions(epochs.machine.commit_epoch, EpochState.PREPARING)
        assert not epochs.paused.partitions


async def test_a_superseded_worker_continues_as_a_new_incarnation(tmp_path, path, monkeypatch):
    monkeypatch.setattr(prepared_txn_resolution, "fence_transactional_id", lambda *_: None)
    app, words = new_app()
    sink = SqliteParticipant(path)

    copy_into(app, words, sink)

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        sink.fail = [Superseded("raised")]
        runtime = get_runtime(app)
        first = runtime.context.incarnation
        await feed(driver, "a")
        await driver.settle()
        assert runtime.context.former_incarnations == {first}
        assert (
            runtime.context.status_board.build_document().worker.incarnation
            == runtime.context.incarnation
        )
    assert committed_rows(path) == rows_of("a")


async def test_a_branch_that_is_lost_after_the_decision_stops_the_worker(tmp_path, path, caplog):
    app, words = new_app()

    class Forgetful(SqliteParticipant):
        def commit(self, branch):
            self.roll_back(branch)
            return super().commit(branch)

    copy_into(app, words, Forgetful(path))

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await feed(driver, "a")
        with pytest.raises(OnceflowError, match="lite") as left:
            await driver.until(asyncio.sleep(60))
    assert left.value.exit_code == 4
    assert sample(app, "onceflow_heuristic_outcomes_total") == 1
