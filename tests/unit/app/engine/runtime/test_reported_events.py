"""The log events and metrics that a worker reports, and when it reports them."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from prometheus_client.parser import text_string_to_metric_families

import onceflow
from harness.awaiting import until
from harness.driver.table_driver import make_app
from harness.kafka.fake_clients import ScriptedProducer
from onceflow.decisions.commit import state_machine_effects as fx
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.engine.commit import sends_without_assignment
from onceflow.engine.commit.blocking_transaction_calls import KafkaCommitCallState
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import Fenced, InvariantViolation, OutcomeUnknown
from onceflow.ids import CommitEpoch
from onceflow.kafka.group_membership import PartitionAssignment
from onceflow.kafka.producer import TxnEndOutcome, TxnEndResult
from onceflow.observe.health import TaskState, WorkerState
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import StructuredLogMessage
from onceflow.testing import TopologyDriver


def new_app(**options):
    app = onceflow.App("told", topic_partitions=1, **options)
    words = app.topic("words", key_type=str, value_type=str)
    counts = app.Table("counts", default=int, partitions=1)

    @app.agent(words)
    async def count(stream):
        async for word in stream:
            counts[word] += 1
            if word == "bad":
                raise ValueError(word)

    return app


def lines(caplog, event):
    lines = [r.msg for r in caplog.records if isinstance(r.msg, StructuredLogMessage)]
    return [line.keys for line in lines if line.event == event]


def sample(app, name, **labels):
    text = get_runtime(app).context.metrics.render_prometheus().decode()
    for family in text_string_to_metric_families(text):
        for found in family.samples:
            if found.name == name and found.labels == labels:
                return found.value
    raise AssertionError(f"{name}{labels} is not exposed")


@pytest.fixture(autouse=True)
def every_level(caplog):
    caplog.set_level("INFO")


async def test_a_worker_logs_its_start_its_tasks_and_its_stop(tmp_path, caplog):
    app = new_app()
    async with TopologyDriver(app, tmp_path) as driver:
        [started] = lines(caplog, LogEvent.WORKER_STARTED)
        assert started["app"] == "told"
        assert {"version", "librdkafka", "brokers", "directory"} <= started.keys()
        taken = lines(caplog, LogEvent.TASK_TAKEN_OVER)[0]
        assert taken["task"] == "1_0"
        assert "words-0" in taken["partitions"]
        assert taken["fenced"] == []
        assert lines(caplog, LogEvent.TASK_RUNNING)[0]["task"] == "1_0"
        await driver.feed("words", "a", key="k")
        await driver.settle()
        get_runtime(app).measure()
        assert sample(app, "onceflow_worker_state", state="running") == 1
        assert sample(app, "onceflow_tasks", role="active", state="running") == 1
        assert sample(app, "onceflow_rebalances_total", kind="assigned") >= 1
        assert lines(caplog, LogEvent.TASK_CLOSED) == []
        assert lines(caplog, LogEvent.WORKER_STOPPING) == []
    assert len(lines(caplog, LogEvent.WORKER_STOPPING)) == 1
    assert lines(caplog, LogEvent.TASK_CLOSED)[0]["task"] == "1_0"
    assert len(lines(caplog, LogEvent.WORKER_STOPPED)) == 1
    assert sample(app, "onceflow_worker_state", state="stopping") == 1


async def test_a_task_is_counted_in_its_state_until_it_runs(tmp_path):
    app = new_app()
    runtime = get_runtime(app)
    states = []
    tasks = runtime.tasks
    restore = tasks.restore

    async def watched(partitions):
        states.append(dict(runtime.context.health.count_tasks_by_state()))
        await restore(partitions)
        states.append(dict(runtime.context.health.count_tasks_by_state()))

    tasks.restore = watched
    async with TopologyDriver(app, tmp_path):
        assert states[:2] == [{TaskState.TAKING_OVER: 1}, {TaskState.RESTORING: 1}]
        assert runtime.context.health.count_tasks_by_state() == {TaskState.RUNNING: 1}


async def test_a_worker_that_is_given_no_partition_is_ready():
    app = make_app()
    runtime = get_runtime(app)
    runtime.create_epoch_driver()
    runtime.membership.hooks = SimpleNamespace(assigned=lambda _: None)
    assert not runtime.context.health.check_readiness().ok
    nothing = frozenset()
    runtime.membership.on_assigned(PartitionAssignment(1, nothing, nothing, "m", "m"))
    assert runtime.context.health.check_readiness().ok


async def test_a_retry_and_a_dead_letter_log_the_record_and_the_error(tmp_path, caplog):
    app = new_app(retries_max=1, retry_backoff_ms=1)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("words", [("k", "good"), ("k", "bad")])
        await driver.settle()
    [retried] = lines(caplog, LogEvent.RECORD_RETRIED)
    where = {"topic": "words", "partition": 0, "offset": 1}
    assert where.items() <= retried.items()
    assert (retried["records"], retried["failed_alone"]) == (1, 1)
    [dead] = lines(caplog, LogEvent.RECORD_DEAD_LETTERED)
    assert where.items() <= dead.items()
    assert dead["error"] == "ValueError: bad"


async def test_a_dead_letter_is_logged_only_once_it_is_committed(tmp_path, caplog):
    async with TopologyDriver(new_app(on_error="dead_letter"), tmp_path) as driver:
        await driver.feed("words", "bad", key="k")
        await driver._wait_for_processing()
        assert lines(caplog, LogEvent.RECORD_FAILED)
        assert not lines(caplog, LogEvent.RECORD_DEAD_LETTERED)
        await driver.settle()
        assert len(lines(caplog, LogEvent.RECORD_DEAD_LETTERED)) == 1


@pytest.mark.parametrize(
    ("on_error", "ended"),
    [("skip", LogEvent.RECORD_SKIPPED), ("dead_letter", LogEvent.RECORD_DEAD_LETTERED)],
)
async def test_a_record_that_fails_without_retries_logs_the_failing_line(
    tmp_path, caplog, on_error, ended
):
    async with TopologyDriver(new_app(on_error=on_error), tmp_path) as driver:
        await driver.feed("words", "bad", key="k")
        await driver.settle()
    [failed] = lines(caplog, LogEvent.RECORD_FAILED)
    assert "raise ValueError(word)" in failed["stack"]
    assert (failed["topic"], failed["partition"], failed["offset"]) == ("words", 0, 0)
    [line] = lines(caplog, ended)
    assert line["error"] == failed["error"] == "ValueError: bad"


def test_a_broken_invariant_is_logged_and_counted(caplog):
    app = make_app()
    runtime = get_runtime(app)
    runtime.context.exit_with_error = lambda error, code: None
    runtime.context.fail(InvariantViolation("INV-EPOCH-2: text (number=3)"))
    [line] = lines(caplog, LogEvent.INVARIANT_VIOLATED)
    assert line["error"] == "INV-EPOCH-2: text (number=3)"
    assert sample(app, "onceflow_invariant_violations_total") == 1
    assert sample(app, "onceflow_worker_state", state=WorkerState.FAILED.value) == 1


# -- ends of transactions --


def ending_with(outcome, error):
    """Return a producer whose commit fails after 1.5 s."""
    return ScriptedProducer(commit_result=TxnEndResult(outcome, True, 1.5, error))


async def replace_no_actors():
    pass


def worker(ending):
    app = make_app()
    runtime = get_runtime(app)
    runtime.create_epoch_driver()
    runtime.membership.hooks = SimpleNamespace(replace_actors=replace_no_actors)
    runtime.clients.transaction = ending
    runtime.clients.alternate_producer = lambda: None
    return app, runtime.epochs


def decide(epochs):
    jobs = epochs.transactions
    return jobs.flush_and_commit(KafkaCommitCallState(CommitEpoch(7), jobs.clients.transaction))


def outcome(app, name):
    return sample(app, "onceflow_transactions_total", outcome=name)


def test_a_lost_commit_response_is_logged(caplog):
    _, epochs = worker(ending_with(TxnEndOutcome.UNKNOWN, OutcomeUnknown("timed out")))
    ended = decide(epochs)
    assert ended.outcome is ev.CommitOutcome.UNKNOWN
    [line] = lines(caplog, LogEvent.OUTCOME_UNKNOWN)
    assert (line["commit_epoch"], line["elapsed_s"], line["error"]) == (7, 1.5, "timed out")


async def test_a_fenced_commit_is_logged_and_counted_once_it_is_dropped(caplog):
    app, epochs = worker(ending_with(TxnEndOutcome.FENCED, Fenced("another one")))
    decide(epochs)
    assert lines(caplog, LogEvent.FENCED)[0]["error"] == "another one"
    assert outcome(app, "fenced") == 0, "the markers may still prove that it was committed"
    await epochs._drop_attempt(fx.DiscardUncommittedWork(epochs.machine.attempt_id))
    assert (outcome(app, "fenced"), outcome(app, "aborted")) == (1, 0)
    await epochs.transactions.begin(fx.BeginTransaction(CommitEpoch(8)))
    assert outcome(app, "fenced") == 1


async def test_a_fenced_claim_is_counted_although_it_drops_no_attempt():
    app, epochs = worker(ScriptedProducer(flush_errors=[Fenced("another one")]))
    failed = decide(epochs)
    assert failed.kind is ev.SendFailureKind.FATAL
    await epochs.transactions.begin(fx.BeginTransaction(CommitEpoch(8)))
    assert outcome(app, "fenced") == 1


async def test_an_aborted_attempt_is_counted_once():
    app, epochs = worker(ScriptedProducer())
    result = TxnEndResult(TxnEndOutcome.ABORTED, is_producer_unusable=False, elapsed_s=0.1)

    async def run(*_args, **_options):
        await asyncio.sleep(0)
        return result

    get_runtime(app).clients.transaction_thread = SimpleNamespace(run=run)
    await epochs._drop_attempt(fx.DiscardUncommittedWork(epochs.machine.attempt_id))
    await epochs.transactions.abort(fx.AbortTransaction(CommitEpoch(1)))
    assert outcome(app, "aborted") == 1


# -- sends in a worker without partitions --


async def test_sends_without_partitions_back_off_after_a_failure_and_then_succeed(
    caplog, monkeypatch
):
    monkeypatch.setattr(sends_without_assignment, "REFUSED_BACKOFF_S", 3_600.0)
    producer = ScriptedProducer(
        flush_errors=[OutcomeUnknown("no answer")],
        commit_result=TxnEndResult(
            TxnEndOutcome.COMMITTED, is_producer_unusable=False, elapsed_s=0
        ),
        abort_result=TxnEndResult(TxnEndOutcome.ABORTED, is_producer_unusable=True, elapsed_s=0),
    )
    produced = producer.history
    app, epochs = worker(producer)
    runtime = get_runtime(app)

    async def run(call, *args, timeout_s):
        assert timeout_s > 0
        return call(*args)

    async def replaced():
        produced.append("replaced")

    runtime.clients.transaction_thread = SimpleNamespace(run=run)
    runtime.clients.replace_unusable_producer = replaced
    runtime.sender.in_worker = True
    runtime.sender.existing.add("out")
    epochs.start()
    sent = runtime.sender.send("out", None, b"tick")
    await until(lambda: "replaced" in produced)
    epochs.inbox.awake.set()
    await asyncio.sleep(0.02)
    assert produced == ["begin", "out", "replaced"], "once, and not again at once"
    assert lines(caplog, LogEvent.EPOCH_ABORTED)
    epochs.unassigned._not_before_s = 0.0
    epochs.inbox.awake.set()
    await sent
    assert produced[3:] == ["begin", "out"]
    epochs._loop_task.cancel()
