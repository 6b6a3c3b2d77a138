"""A reusable pytest suite that checks a custom two-phase commit sink (a participant).

    from onceflow.testing.participant_contract import ForeignSystem, ParticipantContract

    class MySystem(ForeignSystem): ...

    class TestMySink(ParticipantContract):
        @pytest.fixture
        def system(self):
            return MySystem(...)

Each test checks one rule of ``onceflow.sinks.participant``. The tests break connections and restart
the external system at many moments, because such failures can lose or duplicate rows. The engine
can rely on a sink that passes. The suite does not test how a sink converts values, or what the sink
rejects at startup.
"""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Final, Self

from onceflow.errors import (
    OnceflowError,
    ParticipantUnavailable,
    RowsRefused,
    SerializationError,
    Superseded,
    Unreachable,
)
from onceflow.ids import BranchId, CommitEpoch, Incarnation
from onceflow.sinks.gid import Scope
from onceflow.sinks.participant import FinishOutcome, MarkerRow, Participant, Standing

_RECOVERY_TIMEOUT_S: Final = 30.0
"""How long the external system may take to respond again after an injected failure."""

_PAUSE_S: Final = 0.05
"""The pause between retries while the system is unavailable."""

_BREAK_DELAYS_MS: Final = (0, 1, 2, 3, 5, 8, 13, 21)
"""How long a test waits before it breaks a sink's connections, in milliseconds.

The delays vary, so that the break comes before, during or after the sink's prepare call.
"""


class ForeignSystem(ABC):
    """A test's access to the external system, such as a database, that a sink writes to.

    Implement this class for `ParticipantContract`. The system must be empty at the start of each
    test.

    Attributes:
        scope: The `Scope` (namespace) with which sinks are opened. No other test may use it.
    """

    scope: Scope

    @abstractmethod
    def participant(self, name: str = "sink") -> Participant:
        """Return a new, unopened sink that writes to the table of this test.

        A test may create several sinks, each of which stands for a separate worker. They all use
        the same external system, but must share nothing else, such as a connection.

        Args:
            name: The name of the sink.
        """

    @abstractmethod
    def visible(self) -> list[int]:
        """Return the numbers of the test rows that a reader of the system can see, sorted.

        A row's number is the value that was passed to `row`.
        """

    @abstractmethod
    def break_connections(self) -> None:
        """Terminate the connections of all sinks from the server side, without notice."""

    @abstractmethod
    def restart(self) -> None:
        """Stop the system as a power failure would, and start it again."""

    def row(self, number: int) -> object:
        """Build a valid test row, as an agent would yield it. The default is `{"id": number}`.

        Args:
            number: The number that identifies the row, starting at 1.
        """
        return {"id": number}

    def refused(self, number: int) -> object | None:
        """Build a test row that the sink's `encode` accepts but the external system rejects.

        Return None if the system never rejects such a row.

        Args:
            number: The number that identifies the row, starting at 1.
        """
        del number
        return None


class _PrepareAndCommitTests:
    """Tests of prepare, commit and rollback without failures."""

    def test_rows_are_visible_from_the_commit_on(self, system: ForeignSystem) -> None:
        with _SimulatedSinkWorker(system) as worker:
            worker.prepare(1, 1, 2)
            _assert_equal(system.visible(), [], "prepared rows must not be visible")
            _assert_equal(
                worker.sink.branches(), [worker.branch(1)], "branches() must list a prepared branch"
            )
            _assert_equal(
                worker.read_marker_row(),
                None,
                "the marker row must not be visible before the commit",
            )
            _assert_equal(
                worker.commit(1),
                FinishOutcome.DONE,
                "commit() of a prepared branch must return DONE",
            )
            _assert_equal(system.visible(), [1, 2], "committed rows must be visible")
            _assert_equal(worker.sink.branches(), [], "branches() must not list a committed branch")
            expected = MarkerRow(CommitEpoch(1), Standing.ACTIVE)
            _assert_equal(
                worker.read_marker_row(), expected, "the marker row must show the committed epoch"
            )

    def test_an_epoch_without_rows_writes_its_marker_row(self, system: ForeignSystem) -> None:
        with _SimulatedSinkWorker(system) as worker:
            worker.prepare(3)
            worker.commit(3)
            _assert_equal(
                worker.read_marker_row(),
                MarkerRow(CommitEpoch(3), Standing.ACTIVE),
                "an epoch without rows must still write its marker row",
            )
            _assert_equal(system.visible(), [], "an epoch without rows must write no other rows")

    def test_repeated_commits_apply_a_branch_once(self, system: ForeignSystem) -> None:
        with _SimulatedSinkWorker(system) as worker:
            worker.prepare(1, 1)
            outcomes = [worker.commit(1) for _ in range(3)]
            _assert_equal(
                set(outcomes), {FinishOutcome.DONE}, "a repeated commit() must return DONE"
            )
            _assert_equal(system.visible(), [1], "a repeated commit() must not duplicate rows")

    def test_a_branch_that_never_was_is_missing(self, system: ForeignSystem) -> None:
        with _SimulatedSinkWorker(system) as worker:
            _assert_equal(
                worker.commit(1),
                FinishOutcome.MISSING,
                "a branch that was never prepared must be MISSING",
            )
            worker.prepare(2, 2)
            worker.sink.roll_back(worker.branch(2))
            _assert_equal(
                worker.commit(2), FinishOutcome.MISSING, "a rolled-back branch must be MISSING"
            )
            worker.prepare(3, 3)
            worker.commit(3)
            _assert_equal(
                worker.commit(1),
                FinishOutcome.MISSING,
                "the marker row of another epoch must not count as a commit",
            )
            _assert_equal(system.visible(), [3], "commit() of a missing branch must write nothing")

    def test_a_branch_rolled_back_leaves_nothing(self, system: ForeignSystem) -> None:
        with _SimulatedSinkWorker(system) as worker:
            worker.sink.roll_back(worker.branch(1))
            worker.prepare(2, 1)
            for _ in range(2):
                worker.sink.roll_back(worker.branch(2))
            _assert_equal(
                worker.sink.branches(), [], "branches() must not list a rolled-back branch"
            )
            worker.prepare(3, 1)
            worker.commit(3)
            _assert_equal(
                system.visible(), [1], "rolled-back rows must be writable in the next epoch"
            )

    def test_rows_of_many_yields_all_arrive(self, system: ForeignSystem) -> None:
        with _SimulatedSinkWorker(system) as worker:
            for commit_epoch in range(1, 6):
                first = 200 * commit_epoch
                worker.prepare(commit_epoch, *range(first, first + 200))
                worker.commit(commit_epoch)
            _assert_equal(
                system.visible(), list(range(200, 1_200)), "each row must be written exactly once"
            )

    def test_only_own_branches_are_listed(self, system: ForeignSystem) -> None:
        with (
            _SimulatedSinkWorker(system) as worker,
            _SimulatedSinkWorker(system, name="other") as other,
        ):
            foreign = _SimulatedSinkWorker(system, scope=Scope.of("elsewhere", system.scope.scope))
            with foreign, _SimulatedSinkWorker(system, incarnation="second") as second:
                worker.prepare(1, 1)
                other.prepare(2, 2)
                foreign.prepare(3, 3)
                second.prepare(4, 4)
                mine = sorted([worker.branch(1), second.branch(4)])
                _assert_equal(
                    sorted(worker.sink.branches()),
                    mine,
                    "branches() must list exactly the branches of its scope and name",
                )
                _assert_equal(
                    other.sink.branches(),
                    [other.branch(2)],
                    "a sink with another name must list only its own branches",
                )
                for each, commit_epoch in ((foreign, 3), (other, 2), (worker, 1), (second, 4)):
                    each.commit(commit_epoch)
            _assert_equal(system.visible(), [1, 2, 3, 4], "all branches must commit")

    def test_another_process_finishes_what_one_prepared(self, system: ForeignSystem) -> None:
        with (
            _SimulatedSinkWorker(system) as worker,
            _SimulatedSinkWorker(system, incarnation="heir") as heir,
        ):
            worker.prepare(1, 1)
            _assert_equal(
                heir.sink.commit(worker.branch(1)),
                FinishOutcome.DONE,
                "another worker must be able to commit while the owner is connected",
            )
            _assert_equal(
                worker.commit(1),
                FinishOutcome.DONE,
                "the owner's commit() must then return DONE too",
            )
            worker.prepare(2, 2)
            worker.sink.close()
            heir.sink.roll_back(worker.branch(2))
            _assert_equal(
                heir.sink.branches(),
                [],
                "another worker must be able to roll back after the owner has closed",
            )
            seen = heir.sink.marker_row(worker.incarnation)
            _assert_equal(
                seen,
                MarkerRow(CommitEpoch(1), Standing.ACTIVE),
                "the marker row must be visible to other workers",
            )
            _assert_equal(system.visible(), [1], "only the committed branch's rows may be visible")


class _ConnectionFailureTests:
    """Tests of broken connections and of system restarts."""

    def test_branches_outlive_connections_and_the_system(self, system: ForeignSystem) -> None:
        with _SimulatedSinkWorker(system) as worker:
            worker.prepare(1, 1)
            system.break_connections()
            _assert_equal(
                worker.retry(worker.sink.branches),
                [worker.branch(1)],
                "a prepared branch must survive broken connections",
            )
            system.restart()
            _assert_equal(
                worker.retry(worker.sink.branches),
                [worker.branch(1)],
                "a prepared branch must survive a restart",
            )
            _assert_equal(
                worker.retry(lambda: worker.commit(1)),
                FinishOutcome.DONE,
                "the branch must commit after a restart",
            )
            system.restart()
            _assert_equal(
                worker.retry(lambda: worker.commit(1)),
                FinishOutcome.DONE,
                "a repeated commit() must return DONE after a restart",
            )
            _assert_equal(system.visible(), [1], "durably")

    def test_each_call_connects_again_by_itself(self, system: ForeignSystem) -> None:
        with _SimulatedSinkWorker(system) as worker:
            worker.prepare(1, 1)
            system.break_connections()
            worker.retry(lambda: worker.commit(1))
            system.break_connections()
            worker.retry(worker.read_marker_row)
            system.break_connections()
            worker.retry(lambda: worker.sink.raise_marker(Incarnation("nobody")))
            system.break_connections()
            worker.retry(lambda: worker.sink.roll_back(worker.branch(9)))
            system.break_connections()
            worker.retry(worker.reopen)
            worker.prepare(2, 2)
            system.break_connections()
            worker.sink.close()
            _assert_equal(
                worker.retry(lambda: worker.commit(2)),
                FinishOutcome.DONE,
                "commit() must reconnect after close()",
            )
            _assert_equal(system.visible(), [1, 2], "each row must be written exactly once")

    def test_a_broken_prepare_is_whole_or_absent(self, system: ForeignSystem) -> None:
        with (
            _SimulatedSinkWorker(system) as worker,
            _SimulatedSinkWorker(system, incarnation="heir") as heir,
        ):
            committed: list[int] = []
            for number, delay_ms in enumerate(_BREAK_DELAYS_MS, start=1):
                rows = range(1_000 * number, 1_000 * number + 300)
                with _break_connections_after(system, delay_ms):
                    is_prepared = worker.try_call_once(
                        lambda n=number, r=rows: worker.prepare(n, *r)
                    )
                listed = worker.retry(heir.sink.branches)
                if is_prepared:
                    _assert_equal(
                        listed,
                        [worker.branch(number)],
                        "a branch must be durable once prepare() has returned",
                    )
                if listed and number % 2:
                    worker.retry(lambda n=number: heir.sink.commit(worker.branch(n)))
                    committed += rows
                else:
                    worker.retry(lambda n=number: worker.sink.roll_back(worker.branch(n)))
                _assert_equal(
                    worker.retry(heir.sink.branches),
                    [],
                    "a committed or rolled-back branch must not reappear",
                )
                _assert_equal(
                    system.visible(), committed, "the rows of an epoch must be committed atomically"
                )

    def test_an_interrupted_commit_can_be_retried(self, system: ForeignSystem) -> None:
        with _SimulatedSinkWorker(system) as worker:
            for number, delay_ms in enumerate(_BREAK_DELAYS_MS, start=1):
                worker.retry(lambda n=number: worker.prepare_if_absent(n, n))
                with _break_connections_after(system, delay_ms):
                    worker.try_call_once(lambda n=number: worker.commit(n))
                outcome = worker.retry(lambda n=number: worker.commit(n))
                _assert_equal(
                    outcome, FinishOutcome.DONE, "retrying an interrupted commit() must return DONE"
                )
            _assert_equal(
                system.visible(),
                list(range(1, len(_BREAK_DELAYS_MS) + 1)),
                "each row must be written exactly once",
            )


class _FencingTests:
    """Tests that a worker cannot prepare sink transactions once it has been fenced."""

    def test_a_raised_incarnation_prepares_nothing_more(self, system: ForeignSystem) -> None:
        with (
            _SimulatedSinkWorker(system) as late,
            _SimulatedSinkWorker(system, incarnation="heir") as heir,
        ):
            late.prepare(4, 4)
            late.commit(4)
            for _ in range(2):
                heir.sink.raise_marker(late.incarnation)
            raised = MarkerRow(CommitEpoch(4), Standing.RAISED)
            _assert_equal(
                late.read_marker_row(), raised, "raise_marker() must keep the last committed epoch"
            )
            late.assert_prepare_is_fenced(5)
            _assert_equal(
                late.commit(4),
                FinishOutcome.DONE,
                "a commit from before raise_marker() must still be DONE",
            )
            heir.prepare(1, 1)
            heir.commit(1)
            _assert_equal(system.visible(), [1, 4], "raise_marker() must not affect other workers")

    def test_only_own_bookkeeping_is_deleted(self, system: ForeignSystem) -> None:
        other_scope = Scope.of("elsewhere", system.scope.scope)
        with _SimulatedSinkWorker(system, incarnation="foreign", scope=other_scope) as foreign:
            with _SimulatedSinkWorker(system) as worker:
                for number, each in enumerate((worker, foreign), 1):
                    each.prepare(1, number)
                    each.commit(1)
                is_deleted = worker.sink.delete_bookkeeping()
            with _SimulatedSinkWorker(system) as worker:
                _assert_equal(
                    worker.read_marker_row() is None,
                    is_deleted,
                    "True must mean that the row is deleted",
                )
            _assert_equal(
                foreign.read_marker_row() is None, False, "marker rows of other scopes must remain"
            )
            _assert_equal(
                system.visible(), [1, 2], "delete_bookkeeping() must keep the written rows"
            )

    def test_a_worker_stays_fenced_after_the_bookkeeping_is_deleted(
        self, system: ForeignSystem
    ) -> None:
        with _SimulatedSinkWorker(system) as late:
            with _SimulatedSinkWorker(system, incarnation="heir") as heir:
                heir.sink.raise_marker(late.incarnation)
                heir.sink.delete_bookkeeping()
            with suppress(OnceflowError):
                late.prepare(1, 1)
        with _SimulatedSinkWorker(system, incarnation="reader") as reader:
            _assert_equal(reader.sink.branches(), [], "a fenced worker must not prepare a branch")

    def test_a_raise_comes_before_the_first_branch_too(self, system: ForeignSystem) -> None:
        with (
            _SimulatedSinkWorker(system) as late,
            _SimulatedSinkWorker(system, incarnation="heir") as heir,
        ):
            heir.sink.raise_marker(late.incarnation)
            _assert_equal(
                late.read_marker_row(),
                MarkerRow(CommitEpoch(0), Standing.RAISED),
                "raise_marker() must create a missing marker row, with epoch 0",
            )
            late.assert_prepare_is_fenced(1)
            _assert_equal(heir.sink.branches(), [], "a fenced worker must not prepare a branch")

    def test_a_sink_continues_under_a_new_incarnation(self, system: ForeignSystem) -> None:
        with (
            _SimulatedSinkWorker(system) as worker,
            _SimulatedSinkWorker(system, incarnation="heir") as heir,
        ):
            worker.prepare(1, 1)
            former, worker.incarnation = worker.branch(1), Incarnation("second")
            worker.sink.commit(former)
            worker.sink.raise_marker(former.incarnation)
            worker.prepare(2, 2)
            heir.sink.raise_marker(former.incarnation)
            worker.commit(2)
            _assert_equal(
                system.visible(), [1, 2], "one sink object must serve successive incarnations"
            )

    def test_an_epoch_is_prepared_in_order_only(self, system: ForeignSystem) -> None:
        with _SimulatedSinkWorker(system) as worker:
            worker.prepare(2, 2)
            worker.commit(2)
            for stale in (1, 2):
                worker.assert_prepare_is_fenced(stale)
            _assert_equal(system.visible(), [2], "a repeated epoch must not duplicate rows")

    def test_a_prepared_branch_outlives_a_raise(self, system: ForeignSystem) -> None:
        with (
            _SimulatedSinkWorker(system) as worker,
            _SimulatedSinkWorker(system, incarnation="heir") as heir,
        ):
            worker.prepare(1, 1)
            # Some systems cannot fence while a branch locks the row; they then report that.
            heir.try_call_once(lambda: heir.sink.raise_marker(worker.incarnation))
            _assert_equal(
                heir.sink.branches(),
                [worker.branch(1)],
                "a prepared branch must survive raise_marker()",
            )
            _assert_equal(
                heir.sink.commit(worker.branch(1)),
                FinishOutcome.DONE,
                "the branch must commit after raise_marker()",
            )
            heir.sink.raise_marker(worker.incarnation)
            _assert_equal(
                worker.read_marker_row(),
                MarkerRow(CommitEpoch(1), Standing.RAISED),
                "raise_marker() must succeed after the commit",
            )
            _assert_equal(system.visible(), [1], "the branch's rows must be visible")

    def test_a_raise_against_a_running_worker_is_final(self, system: ForeignSystem) -> None:
        with (
            _SimulatedSinkWorker(system) as late,
            _SimulatedSinkWorker(system, incarnation="heir") as heir,
        ):
            is_running = threading.Event()

            def write_until_fenced() -> None:
                for commit_epoch in range(1, 100_000):
                    is_running.set()
                    late.try_call_once(lambda n=commit_epoch: late.prepare(n, n))
                    late.try_call_once(lambda n=commit_epoch: late.sink.roll_back(late.branch(n)))

            with ThreadPoolExecutor(1) as pool:
                running = pool.submit(write_until_fenced)
                is_running.wait()

                def fence_running_worker() -> None:
                    for branch in heir.sink.branches():
                        heir.sink.roll_back(branch)
                    heir.sink.raise_marker(late.incarnation)

                heir.retry(fence_running_worker)
                left = heir.retry(heir.sink.branches)
                for branch in left:
                    heir.retry(lambda each=branch: heir.sink.roll_back(each))
                _assert_equal(
                    type(running.exception(_RECOVERY_TIMEOUT_S)),
                    Superseded,
                    "the fenced worker must get Superseded",
                )
            _assert_equal(
                heir.sink.branches(), [], "the fenced worker must leave no prepared branch"
            )
            _assert_equal(system.visible(), [], "no rows of the fenced worker may be visible")


class _RowHandlingTests:
    """Tests of how a sink handles valid rows, invalid rows and concurrent workers."""

    def test_workers_write_side_by_side(self, system: ForeignSystem) -> None:
        def run_worker(number: int) -> None:
            with _SimulatedSinkWorker(system, incarnation=f"worker{number}") as worker:
                for commit_epoch in range(1, 6):
                    first = 1_000 * number + 10 * commit_epoch
                    worker.prepare(commit_epoch, *range(first, first + 10))
                    worker.commit(commit_epoch)

        with ThreadPoolExecutor(2) as pool:
            for finished in [pool.submit(run_worker, number) for number in (1, 2)]:
                finished.result(_RECOVERY_TIMEOUT_S)
        expected = [1_000 * number + k for number in (1, 2) for k in range(10, 60)]
        _assert_equal(system.visible(), expected, "the rows of both workers must be written")

    def test_a_row_refused_for_its_data_leaves_nothing(self, system: ForeignSystem) -> None:
        bad = system.refused(2)
        if bad is None:
            return
        with _SimulatedSinkWorker(system) as worker:
            values = [system.row(1), bad, system.row(3)]
            rows = [worker.sink.encode(value) for value in values]
            try:
                worker.sink.prepare(worker.branch(1), rows)
            except RowsRefused as refused:
                _assert_equal(
                    refused.culprit in {1, None},
                    True,
                    "culprit must be the rejected row's index, or None",
                )
            else:
                raise AssertionError("prepare() must raise RowsRefused for an invalid row")
            _assert_equal(worker.sink.branches(), [], "nothing may be prepared after RowsRefused")
            worker.prepare(2, 1, 3)
            worker.commit(2)
            _assert_equal(
                system.visible(), [1, 3], "the valid rows must commit without the rejected row"
            )

    def test_what_cannot_be_a_row_is_refused_when_it_is_yielded(
        self, system: ForeignSystem
    ) -> None:
        with _SimulatedSinkWorker(system) as worker:
            encoded = worker.sink.encode([system.row(1), system.row(2)])
            _assert_equal(encoded.rows, 2, "encode() must count the rows")
            _assert_equal(encoded.size_bytes > 0, True, "encode() must report a positive size")
            try:
                worker.sink.encode(object())
            except SerializationError:
                return
            raise AssertionError(
                "encode() must raise SerializationError for an object without fields"
            )


class ParticipantContract(
    _PrepareAndCommitTests, _ConnectionFailureTests, _FencingTests, _RowHandlingTests
):
    """A pytest suite that tests a `Participant`, a custom two-phase sink.

    Subclass it under a name that starts with `Test`, and provide a fixture `system` that returns a
    `ForeignSystem`.
    """


class _SimulatedSinkWorker:
    """A stand-in for one worker process, which calls the two-phase sink under test."""

    def __init__(
        self,
        system: ForeignSystem,
        *,
        incarnation: str = "first",
        name: str = "sink",
        scope: Scope | None = None,
    ) -> None:
        self.system = system
        self.incarnation = Incarnation(incarnation)
        self.sink = system.participant(name)
        self._scope = system.scope if scope is None else scope

    def __enter__(self) -> Self:
        self.sink.open(self._scope)
        return self

    def __exit__(self, *_: object) -> None:
        self.sink.close()

    def reopen(self) -> None:
        try:
            self.sink.open(self._scope)
        except Unreachable as error:
            # A real worker would exit on this error, but the test retries.
            raise ParticipantUnavailable(str(error)) from error

    def branch(self, commit_epoch: int) -> BranchId:
        return BranchId(self.incarnation, CommitEpoch(commit_epoch))

    def read_marker_row(self) -> MarkerRow | None:
        return self.sink.marker_row(self.incarnation)

    def prepare(self, commit_epoch: int, *numbers: int) -> None:
        rows = [self.sink.encode(self.system.row(number)) for number in numbers]
        self.sink.prepare(self.branch(commit_epoch), rows)

    def prepare_if_absent(self, commit_epoch: int, *numbers: int) -> None:
        """Prepare a sink transaction, unless an earlier attempt has already prepared it."""
        if self.branch(commit_epoch) not in self.sink.branches():
            self.prepare(commit_epoch, *numbers)

    def commit(self, commit_epoch: int) -> FinishOutcome:
        return self.sink.commit(self.branch(commit_epoch))

    def assert_prepare_is_fenced(self, commit_epoch: int) -> None:
        try:
            self.prepare(commit_epoch, commit_epoch)
        except Superseded:
            return
        raise AssertionError(
            f"prepare() of epoch {commit_epoch} must raise Superseded, but succeeded"
        )

    def try_call_once(self, call: Callable[[], object]) -> bool:
        """Run ``call`` once, and return False if the external system was unavailable."""
        try:
            call()
        except ParticipantUnavailable:
            return False
        return True

    def retry[T](self, call: Callable[[], T]) -> T:
        """Retry ``call`` while it raises `ParticipantUnavailable`, and return its result.

        After `_RECOVERY_TIMEOUT_S`, the error is passed on.
        """
        deadline = time.monotonic() + _RECOVERY_TIMEOUT_S
        while True:
            try:
                return call()
            except ParticipantUnavailable:
                if time.monotonic() > deadline:
                    raise
            time.sleep(_PAUSE_S)


@contextmanager
def _break_connections_after(system: ForeignSystem, delay_ms: int) -> Generator[None]:
    """Break all connections ``delay_ms`` milliseconds after the ``with`` block starts.

    If the block ends earlier, wait until the connections have been broken.
    """
    breaker = threading.Timer(delay_ms / 1000, system.break_connections)
    breaker.start()
    try:
        yield
    finally:
        breaker.join()


def _assert_equal(found: object, expected: object, rule: str) -> None:
    if found != expected:
        raise AssertionError(f"{rule}: expected {expected!r}, found {found!r}")
