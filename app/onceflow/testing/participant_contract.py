"""The contract of two-phase sinks as tests: run it with pytest against a participant of your own.

    from onceflow.testing.participant_contract import ForeignSystem, ParticipantContract

    class MySystem(ForeignSystem): ...

    class TestMySink(ParticipantContract):
        @pytest.fixture
        def system(self):
            return MySystem(...)

Every test is a line of ``onceflow.sinks.participant``. The tests break connections and the whole
system from outside, at many moments, because that is when rows get lost or doubled. The engine may
trust a participant that passes. How a participant maps values, and what it refuses at the start,
needs tests of its own.
"""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Final, Self, TypeVar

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

_T = TypeVar("_T")

_PATIENCE_S: Final = 30.0
"""How long a system may take to answer again after it was broken."""

_PAUSE_S: Final = 0.05
"""Between two calls to a system that was broken."""

_MOMENTS_MS: Final = (0, 1, 2, 3, 5, 8, 13, 21)
"""When connections break after a call began: before, within and after what a prepare does."""


class ForeignSystem(ABC):
    """The external system that `ParticipantContract` tests against. Each test starts empty.

    Attributes:
        scope: A `Scope` that no other test uses.
    """

    scope: Scope

    @abstractmethod
    def participant(self, name: str = "sink") -> Participant:
        """Return a new, unopened sink that writes to the table of this test.

        Each sink stands for a separate worker, so sinks must share nothing except the system.

        Args:
            name: The name of the sink.
        """

    @abstractmethod
    def visible(self) -> list[int]:
        """Return the sorted numbers of all rows that readers of the system can see."""

    @abstractmethod
    def break_connections(self) -> None:
        """Terminate the connections of all sinks from the server side, without notice."""

    @abstractmethod
    def restart(self) -> None:
        """Stop the system as a power failure would, and start it again."""

    def row(self, number: int) -> object:
        """Return the value that an agent would yield for a row. The default is `{"id": number}`.

        Args:
            number: The number of the row, starting at 1.
        """
        return {"id": number}

    def refused(self, number: int) -> object | None:
        """Return a row that `encode` accepts but the system rejects, or None if there is none.

        Args:
            number: The number of the row, starting at 1.
        """
        del number
        return None


class _Branches:
    """Tests of branches while nothing goes wrong."""

    def test_rows_are_visible_from_the_commit_on(self, system: ForeignSystem) -> None:
        with _Worker(system) as worker:
            worker.prepare(1, 1, 2)
            _equal(system.visible(), [], "prepared rows must not be visible")
            _equal(
                worker.sink.branches(), [worker.branch(1)], "branches() must list a prepared branch"
            )
            _equal(worker.row(), None, "the marker row must not be visible before the commit")
            _equal(
                worker.finish(1),
                FinishOutcome.DONE,
                "commit() of a prepared branch must return DONE",
            )
            _equal(system.visible(), [1, 2], "committed rows must be visible")
            _equal(worker.sink.branches(), [], "branches() must not list a committed branch")
            shown = MarkerRow(CommitEpoch(1), Standing.ACTIVE)
            _equal(worker.row(), shown, "the marker row must show the committed epoch")

    def test_an_epoch_without_rows_writes_its_marker_row(self, system: ForeignSystem) -> None:
        with _Worker(system) as worker:
            worker.prepare(3)
            worker.finish(3)
            _equal(
                worker.row(),
                MarkerRow(CommitEpoch(3), Standing.ACTIVE),
                "an epoch without rows must still write its marker row",
            )
            _equal(system.visible(), [], "an epoch without rows must write no other rows")

    def test_a_branch_commits_once_however_often_it_is_asked(self, system: ForeignSystem) -> None:
        with _Worker(system) as worker:
            worker.prepare(1, 1)
            outcomes = [worker.finish(1) for _ in range(3)]
            _equal(set(outcomes), {FinishOutcome.DONE}, "a repeated commit() must return DONE")
            _equal(system.visible(), [1], "a repeated commit() must not duplicate rows")

    def test_a_branch_that_never_was_is_missing(self, system: ForeignSystem) -> None:
        with _Worker(system) as worker:
            _equal(
                worker.finish(1),
                FinishOutcome.MISSING,
                "a branch that was never prepared must be MISSING",
            )
            worker.prepare(2, 2)
            worker.sink.roll_back(worker.branch(2))
            _equal(worker.finish(2), FinishOutcome.MISSING, "a rolled-back branch must be MISSING")
            worker.prepare(3, 3)
            worker.finish(3)
            _equal(
                worker.finish(1),
                FinishOutcome.MISSING,
                "the marker row of another epoch must not count as a commit",
            )
            _equal(system.visible(), [3], "commit() of a missing branch must write nothing")

    def test_a_branch_rolled_back_leaves_nothing(self, system: ForeignSystem) -> None:
        with _Worker(system) as worker:
            worker.sink.roll_back(worker.branch(1))
            worker.prepare(2, 1)
            for _ in range(2):
                worker.sink.roll_back(worker.branch(2))
            _equal(worker.sink.branches(), [], "branches() must not list a rolled-back branch")
            worker.prepare(3, 1)
            worker.finish(3)
            _equal(system.visible(), [1], "rolled-back rows must be writable in the next epoch")

    def test_rows_of_many_yields_all_arrive(self, system: ForeignSystem) -> None:
        with _Worker(system) as worker:
            for commit_epoch in range(1, 6):
                first = 200 * commit_epoch
                worker.prepare(commit_epoch, *range(first, first + 200))
                worker.finish(commit_epoch)
            _equal(
                system.visible(), list(range(200, 1_200)), "each row must be written exactly once"
            )

    def test_only_own_branches_are_listed(self, system: ForeignSystem) -> None:
        with _Worker(system) as worker, _Worker(system, name="other") as other:
            foreign = _Worker(system, scope=Scope.of("elsewhere", system.scope.scope))
            with foreign, _Worker(system, incarnation="second") as second:
                worker.prepare(1, 1)
                other.prepare(2, 2)
                foreign.prepare(3, 3)
                second.prepare(4, 4)
                mine = sorted([worker.branch(1), second.branch(4)])
                _equal(
                    sorted(worker.sink.branches()),
                    mine,
                    "branches() must list exactly the branches of its scope and name",
                )
                _equal(
                    other.sink.branches(),
                    [other.branch(2)],
                    "a sink with another name must list only its own branches",
                )
                for each, commit_epoch in ((foreign, 3), (other, 2), (worker, 1), (second, 4)):
                    each.finish(commit_epoch)
            _equal(system.visible(), [1, 2, 3, 4], "all branches must commit")

    def test_another_process_finishes_what_one_prepared(self, system: ForeignSystem) -> None:
        with _Worker(system) as worker, _Worker(system, incarnation="heir") as heir:
            worker.prepare(1, 1)
            _equal(
                heir.sink.commit(worker.branch(1)),
                FinishOutcome.DONE,
                "another worker must be able to commit while the owner is connected",
            )
            _equal(
                worker.finish(1),
                FinishOutcome.DONE,
                "the owner's commit() must then return DONE too",
            )
            worker.prepare(2, 2)
            worker.sink.close()
            heir.sink.roll_back(worker.branch(2))
            _equal(
                heir.sink.branches(),
                [],
                "another worker must be able to roll back after the owner has closed",
            )
            seen = heir.sink.marker_row(worker.incarnation)
            _equal(
                seen,
                MarkerRow(CommitEpoch(1), Standing.ACTIVE),
                "the marker row must be visible to other workers",
            )
            _equal(system.visible(), [1], "only the committed branch's rows may be visible")


class _Breakage:
    """Tests of branches and rows after connections and the system break."""

    def test_branches_outlive_connections_and_the_system(self, system: ForeignSystem) -> None:
        with _Worker(system) as worker:
            worker.prepare(1, 1)
            system.break_connections()
            _equal(
                worker.patient(worker.sink.branches),
                [worker.branch(1)],
                "a prepared branch must survive broken connections",
            )
            system.restart()
            _equal(
                worker.patient(worker.sink.branches),
                [worker.branch(1)],
                "a prepared branch must survive a restart",
            )
            _equal(
                worker.patient(lambda: worker.finish(1)),
                FinishOutcome.DONE,
                "the branch must commit after a restart",
            )
            system.restart()
            _equal(
                worker.patient(lambda: worker.finish(1)),
                FinishOutcome.DONE,
                "a repeated commit() must return DONE after a restart",
            )
            _equal(system.visible(), [1], "durably")

    def test_each_call_connects_again_by_itself(self, system: ForeignSystem) -> None:
        with _Worker(system) as worker:
            worker.prepare(1, 1)
            system.break_connections()
            worker.patient(lambda: worker.finish(1))
            system.break_connections()
            worker.patient(worker.row)
            system.break_connections()
            worker.patient(lambda: worker.sink.raise_marker(Incarnation("nobody")))
            system.break_connections()
            worker.patient(lambda: worker.sink.roll_back(worker.branch(9)))
            system.break_connections()
            worker.patient(worker.open_again)
            worker.prepare(2, 2)
            system.break_connections()
            worker.sink.close()
            _equal(
                worker.patient(lambda: worker.finish(2)),
                FinishOutcome.DONE,
                "commit() must reconnect after close()",
            )
            _equal(system.visible(), [1, 2], "each row must be written exactly once")

    def test_a_broken_prepare_is_whole_or_absent(self, system: ForeignSystem) -> None:
        with _Worker(system) as worker, _Worker(system, incarnation="heir") as heir:
            kept: list[int] = []
            for number, moment_ms in enumerate(_MOMENTS_MS, start=1):
                rows = range(1_000 * number, 1_000 * number + 300)
                with _breaking(system, moment_ms):
                    is_prepared = worker.tries(lambda n=number, r=rows: worker.prepare(n, *r))
                listed = worker.patient(heir.sink.branches)
                if is_prepared:
                    _equal(
                        listed,
                        [worker.branch(number)],
                        "a branch must be durable once prepare() has returned",
                    )
                if listed and number % 2:
                    worker.patient(lambda n=number: heir.sink.commit(worker.branch(n)))
                    kept += rows
                else:
                    worker.patient(lambda n=number: worker.sink.roll_back(worker.branch(n)))
                _equal(
                    worker.patient(heir.sink.branches),
                    [],
                    "a committed or rolled-back branch must not reappear",
                )
                _equal(system.visible(), kept, "the rows of an epoch must be committed atomically")

    def test_a_broken_commit_is_told_truly(self, system: ForeignSystem) -> None:
        with _Worker(system) as worker:
            for number, moment_ms in enumerate(_MOMENTS_MS, start=1):
                worker.patient(lambda n=number: worker.prepare_anew(n, n))
                with _breaking(system, moment_ms):
                    worker.tries(lambda n=number: worker.finish(n))
                outcome = worker.patient(lambda n=number: worker.finish(n))
                _equal(
                    outcome, FinishOutcome.DONE, "retrying an interrupted commit() must return DONE"
                )
            _equal(
                system.visible(),
                list(range(1, len(_MOMENTS_MS) + 1)),
                "each row must be written exactly once",
            )


class _Raising:
    """Tests that a raised incarnation cannot prepare."""

    def test_a_raised_incarnation_prepares_nothing_more(self, system: ForeignSystem) -> None:
        with _Worker(system) as late, _Worker(system, incarnation="heir") as heir:
            late.prepare(4, 4)
            late.finish(4)
            for _ in range(2):
                heir.sink.raise_marker(late.incarnation)
            raised = MarkerRow(CommitEpoch(4), Standing.RAISED)
            _equal(late.row(), raised, "raise_marker() must keep the last committed epoch")
            late.is_superseded(5)
            _equal(
                late.finish(4),
                FinishOutcome.DONE,
                "a commit from before raise_marker() must still be DONE",
            )
            heir.prepare(1, 1)
            heir.finish(1)
            _equal(system.visible(), [1, 4], "raise_marker() must not affect other workers")

    def test_only_own_bookkeeping_is_deleted(self, system: ForeignSystem) -> None:
        elsewhere = Scope.of("elsewhere", system.scope.scope)
        with _Worker(system, incarnation="foreign", scope=elsewhere) as foreign:
            with _Worker(system) as worker:
                for number, each in enumerate((worker, foreign), 1):
                    each.prepare(1, number)
                    each.finish(1)
                is_deleted = worker.sink.delete_bookkeeping()
            with _Worker(system) as worker:
                _equal(worker.row() is None, is_deleted, "True must mean that the row is deleted")
            _equal(foreign.row() is None, False, "marker rows of other scopes must remain")
            _equal(system.visible(), [1, 2], "delete_bookkeeping() must keep the written rows")

    def test_a_worker_stays_fenced_after_the_bookkeeping_is_deleted(
        self, system: ForeignSystem
    ) -> None:
        with _Worker(system) as late:
            with _Worker(system, incarnation="heir") as heir:
                heir.sink.raise_marker(late.incarnation)
                heir.sink.delete_bookkeeping()
            with suppress(OnceflowError):
                late.prepare(1, 1)
        with _Worker(system, incarnation="reader") as reader:
            _equal(reader.sink.branches(), [], "a fenced worker must not prepare a branch")

    def test_a_raise_comes_before_the_first_branch_too(self, system: ForeignSystem) -> None:
        with _Worker(system) as late, _Worker(system, incarnation="heir") as heir:
            heir.sink.raise_marker(late.incarnation)
            _equal(
                late.row(),
                MarkerRow(CommitEpoch(0), Standing.RAISED),
                "raise_marker() must create a missing marker row, with epoch 0",
            )
            late.is_superseded(1)
            _equal(heir.sink.branches(), [], "a fenced worker must not prepare a branch")

    def test_a_sink_continues_under_a_new_incarnation(self, system: ForeignSystem) -> None:
        with _Worker(system) as worker, _Worker(system, incarnation="heir") as heir:
            worker.prepare(1, 1)
            former, worker.incarnation = worker.branch(1), Incarnation("second")
            worker.sink.commit(former)
            worker.sink.raise_marker(former.incarnation)
            worker.prepare(2, 2)
            heir.sink.raise_marker(former.incarnation)
            worker.finish(2)
            _equal(system.visible(), [1, 2], "one sink object must serve successive incarnations")

    def test_an_epoch_is_prepared_in_order_only(self, system: ForeignSystem) -> None:
        with _Worker(system) as worker:
            worker.prepare(2, 2)
            worker.finish(2)
            for stale in (1, 2):
                worker.is_superseded(stale)
            _equal(system.visible(), [2], "a repeated epoch must not duplicate rows")

    def test_a_prepared_branch_outlives_a_raise(self, system: ForeignSystem) -> None:
        with _Worker(system) as worker, _Worker(system, incarnation="heir") as heir:
            worker.prepare(1, 1)
            # Some systems cannot raise while a branch holds the row; then they say so.
            heir.tries(lambda: heir.sink.raise_marker(worker.incarnation))
            _equal(
                heir.sink.branches(),
                [worker.branch(1)],
                "a prepared branch must survive raise_marker()",
            )
            _equal(
                heir.sink.commit(worker.branch(1)),
                FinishOutcome.DONE,
                "the branch must commit after raise_marker()",
            )
            heir.sink.raise_marker(worker.incarnation)
            _equal(
                worker.row(),
                MarkerRow(CommitEpoch(1), Standing.RAISED),
                "raise_marker() must succeed after the commit",
            )
            _equal(system.visible(), [1], "the branch's rows must be visible")

    def test_a_raise_against_a_running_worker_is_final(self, system: ForeignSystem) -> None:
        with _Worker(system) as late, _Worker(system, incarnation="heir") as heir:
            is_running = threading.Event()

            def run() -> None:
                for commit_epoch in range(1, 100_000):
                    is_running.set()
                    late.tries(lambda n=commit_epoch: late.prepare(n, n))
                    late.tries(lambda n=commit_epoch: late.sink.roll_back(late.branch(n)))

            with ThreadPoolExecutor(1) as pool:
                running = pool.submit(run)
                is_running.wait()

                def take_over() -> None:
                    for branch in heir.sink.branches():
                        heir.sink.roll_back(branch)
                    heir.sink.raise_marker(late.incarnation)

                heir.patient(take_over)
                left = heir.patient(heir.sink.branches)
                for branch in left:
                    heir.patient(lambda each=branch: heir.sink.roll_back(each))
                _equal(
                    type(running.exception(_PATIENCE_S)),
                    Superseded,
                    "the fenced worker must get Superseded",
                )
            _equal(heir.sink.branches(), [], "the fenced worker must leave no prepared branch")
            _equal(system.visible(), [], "no rows of the fenced worker may be visible")


class _Rows:
    """Tests of accepted and refused rows, and of several workers."""

    def test_workers_write_side_by_side(self, system: ForeignSystem) -> None:
        def run(number: int) -> None:
            with _Worker(system, incarnation=f"worker{number}") as worker:
                for commit_epoch in range(1, 6):
                    first = 1_000 * number + 10 * commit_epoch
                    worker.prepare(commit_epoch, *range(first, first + 10))
                    worker.finish(commit_epoch)

        with ThreadPoolExecutor(2) as pool:
            for finished in [pool.submit(run, number) for number in (1, 2)]:
                finished.result(_PATIENCE_S)
        expected = [1_000 * number + k for number in (1, 2) for k in range(10, 60)]
        _equal(system.visible(), expected, "the rows of both workers must be written")

    def test_a_row_refused_for_its_data_leaves_nothing(self, system: ForeignSystem) -> None:
        bad = system.refused(2)
        if bad is None:
            return
        with _Worker(system) as worker:
            values = [system.row(1), bad, system.row(3)]
            rows = [worker.sink.encode(value) for value in values]
            try:
                worker.sink.prepare(worker.branch(1), rows)
            except RowsRefused as refused:
                _equal(
                    refused.culprit in {1, None},
                    True,
                    "culprit must be the rejected row's index, or None",
                )
            else:
                raise AssertionError("prepare() must raise RowsRefused for an invalid row")
            _equal(worker.sink.branches(), [], "nothing may be prepared after RowsRefused")
            worker.prepare(2, 1, 3)
            worker.finish(2)
            _equal(system.visible(), [1, 3], "the valid rows must commit without the rejected row")

    def test_what_cannot_be_a_row_is_refused_when_it_is_yielded(
        self, system: ForeignSystem
    ) -> None:
        with _Worker(system) as worker:
            encoded = worker.sink.encode([system.row(1), system.row(2)])
            _equal(encoded.rows, 2, "encode() must count the rows")
            _equal(encoded.size_bytes > 0, True, "encode() must report a positive size")
            try:
                worker.sink.encode(object())
            except SerializationError:
                return
            raise AssertionError(
                "encode() must raise SerializationError for an object without fields"
            )


class ParticipantContract(_Branches, _Breakage, _Raising, _Rows):
    """A pytest suite that tests a `Participant`, a custom two-phase sink.

    Subclass it under a name that starts with `Test`, and provide a fixture `system` that returns a
    `ForeignSystem`.
    """


class _Worker:
    """A participant with an incarnation, as one process has it."""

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

    def open_again(self) -> None:
        try:
            self.sink.open(self._scope)
        except Unreachable as error:
            # Such an error of ``open`` ends a worker; here the call is repeated.
            raise ParticipantUnavailable(str(error)) from error

    def branch(self, commit_epoch: int) -> BranchId:
        return BranchId(self.incarnation, CommitEpoch(commit_epoch))

    def row(self) -> MarkerRow | None:
        return self.sink.marker_row(self.incarnation)

    def prepare(self, commit_epoch: int, *numbers: int) -> None:
        rows = [self.sink.encode(self.system.row(number)) for number in numbers]
        self.sink.prepare(self.branch(commit_epoch), rows)

    def prepare_anew(self, commit_epoch: int, *numbers: int) -> None:
        """Prepare where an earlier try may have left a branch of the same name."""
        if self.branch(commit_epoch) not in self.sink.branches():
            self.prepare(commit_epoch, *numbers)

    def finish(self, commit_epoch: int) -> FinishOutcome:
        return self.sink.commit(self.branch(commit_epoch))

    def is_superseded(self, commit_epoch: int) -> None:
        try:
            self.prepare(commit_epoch, commit_epoch)
        except Superseded:
            return
        raise AssertionError(
            f"prepare() of epoch {commit_epoch} must raise Superseded, but succeeded"
        )

    def tries(self, call: Callable[[], object]) -> bool:
        """Call once; return False if the system was unavailable."""
        try:
            call()
        except ParticipantUnavailable:
            return False
        return True

    def patient(self, call: Callable[[], _T]) -> _T:
        """Call until the system is available again."""
        deadline = time.monotonic() + _PATIENCE_S
        while True:
            try:
                return call()
            except ParticipantUnavailable:
                if time.monotonic() > deadline:
                    raise
            time.sleep(_PAUSE_S)


@contextmanager
def _breaking(system: ForeignSystem, moment_ms: int) -> Generator[None]:
    """Break all connections so long after the block began; wait for that at the block's end."""
    breaker = threading.Timer(moment_ms / 1000, system.break_connections)
    breaker.start()
    try:
        yield
    finally:
        breaker.join()


def _equal(found: object, expected: object, line: str) -> None:
    if found != expected:
        raise AssertionError(f"{line}: expected {expected!r}, found {found!r}")
