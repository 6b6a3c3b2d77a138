"""A commit skips a task only if the task has no news, and no sweep is due."""

from operator import attrgetter
from types import SimpleNamespace as Stub

import pytest

from onceflow.engine.stores.window_expiry import ExpiryTimeSource
from onceflow.engine.watermarks import commit_scope
from onceflow.engine.watermarks.commit_scope import SWEEP_INTERVAL_S_MAX, CommitScope

ALL = [0, 1, 2]


class Worker:
    """Three tasks just after a sweep. Task 0 has records."""

    def __init__(self):
        self.now_s, self.flow, self.changed = 100.0, object(), {}
        quiet = {"has_backlog": False, "has_marked_due": False, "paused_due_topics": None}
        self.tasks = [Stub(id=Stub(number=n), is_running=True, **quiet) for n in ALL]
        self.task = self.tasks[2]
        self.table = Stub(kind=Stub(time_source=None), select_parts=lambda _: self.changed)
        self.state = Stub(aggregates=[], table_joins=[], list_tables=lambda: [self.table])
        busy = [Stub(partition=Stub(number=0))]
        self.progress = Stub(moved_numbers=set(), inputs=Stub(busy=busy))
        self.context = Stub(
            visited_numbers=None,
            mode=Stub(skips_quiet_tasks=True),
            is_bounded=False,
            is_stopping=False,
            is_event_time_frozen=False,
            upgrade=Stub(role=Stub(other=None)),
            topology=Stub(pending_repartitions=[]),
        )
        tasks = dict(enumerate(self.tasks))
        self.scope = CommitScope(self.context, self.state, self.progress, tasks)

    def set(self, path, value):
        owner, _, name = path.rpartition(".")
        setattr(attrgetter(owner)(self) if owner else self, name, value)

    def commit(self, *, needs_sweep=False):
        self.scope.choose(self.flow, needs_sweep=needs_sweep)
        included = [each for each in self.tasks if self.scope.includes(each)]
        assert self.scope.finish(self.flow) == included
        assert self.scope.is_sweep, "between commits, all tasks are in scope"
        return [each.id.number for each in included]


@pytest.fixture
def worker(monkeypatch):
    worker = Worker()
    monkeypatch.setattr(commit_scope, "env", Stub(monotonic=lambda: worker.now_s))
    assert worker.commit() == ALL
    return worker


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("progress.moved_numbers", {2}),
        ("changed", {2: "partition"}),
        ("task.has_backlog", True),
        ("task.has_marked_due", True),
        ("task.paused_due_topics", frozenset()),
    ],
)
def test_a_task_with_news_is_visited(worker, path, value):
    assert worker.commit() == [0]
    worker.set(path, value)
    assert worker.commit() == [0, 2]


def test_a_new_position_is_news_only_once(worker):
    worker.progress.moved_numbers.add(1)
    assert [worker.commit(), worker.commit()] == [[0, 1], [0]]


def test_a_watermark_of_an_empty_epoch_is_news_until_a_commit(worker):
    def build_watermarks(at_ms):
        return Stub(inputs={"partition": Stub(watermark_ms=at_ms)})

    for task, adopted_ms in zip(worker.tasks[1:], (5, 6), strict=True):
        task.watermarks = build_watermarks(5)
        worker.scope.keep_if_advanced(task, build_watermarks(adopted_ms))
    assert [worker.commit(), worker.commit()] == [[0, 2], [0, 2]]
    worker.scope.on_commit()
    assert worker.commit() == [0]


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("progress.inputs.busy", []),
        ("context.mode.skips_quiet_tasks", False),
        ("context.is_bounded", True),
        ("context.is_stopping", True),
        ("context.is_event_time_frozen", True),
        ("context.upgrade.role.other", "green"),
        ("context.topology.pending_repartitions", ["by-user"]),
        ("state.aggregates", ["sums"]),
        ("state.table_joins", ["join"]),
        ("table.kind.time_source", ExpiryTimeSource.WALL),
        ("task.is_running", False),
    ],
)
def test_an_idle_worker_or_coupled_tasks_make_every_commit_a_sweep(worker, path, value):
    worker.set(path, value)
    assert [worker.commit(), worker.commit()] == [ALL, ALL]


def test_time_a_new_dataflow_and_requests_each_cause_one_sweep(worker):
    for cause in (
        lambda: worker.set("now_s", worker.now_s + SWEEP_INTERVAL_S_MAX),
        lambda: worker.set("flow", object()),
        worker.scope.request_sweep,
        worker.scope.widen,
    ):
        cause()
        assert [worker.commit(), worker.commit()] == [ALL, [0]]
    assert worker.commit(needs_sweep=True) == ALL


def test_a_rebalance_or_a_new_dataflow_widens_the_commit_in_progress(worker):
    worker.scope.choose(worker.flow, needs_sweep=False)
    assert worker.scope.finish(object()) == worker.tasks
    worker.scope.choose(worker.flow, needs_sweep=False)
    worker.scope.widen()
    assert worker.scope.list_tasks() == worker.tasks
