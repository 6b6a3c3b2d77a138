"""A reusable pytest suite that checks a custom transactional outbox sink.

    from onceflow.testing.outbox_contract import OutboxContract, TargetSystem

    class MyTarget(TargetSystem): ...

    class TestMySink(OutboxContract):
        @pytest.fixture
        def target(self):
            return MyTarget(...)

Each test checks one rule of ``onceflow.sinks.outbox``. The engine can rely on a sink that passes.
The suite does not test how a sink converts values, or what the sink rejects at startup.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Final

from onceflow.decisions.outbox_progress import Progress
from onceflow.errors import LaterVersion, ParticipantUnavailable, RowsRefused, SerializationError
from onceflow.limits import OUTBOX_UNTOLD_MAX
from onceflow.sinks.gid import Scope
from onceflow.sinks.outbox import OnRefused, OutboxRun, OutboxSink, ProgressMoved

_TOPIC: Final = "topic-1"
_INVALID_MESSAGE: Final = b"nonsense"
LATER_MESSAGE: Final = b"\x93\x7f\xa4what\xa5comes"
"""An outbox message from a future format version, with unknown fields."""

_RECOVERY_TIMEOUT_S: Final = 30.0
"""How long the target system may take to respond again after its connections break."""

_PAUSE_S: Final = 0.02


class TargetSystem(ABC):
    """A test's access to the external system, such as a database, that a sink writes to.

    Implement this class for `OutboxContract`. The system must be empty at the start of each test.

    Attributes:
        scope: The `Scope` (namespace) with which sinks are opened. No other test may use it.
        stores_rejected_messages: Set it to False for a sink that supports only `on_error="stop"`.
        has_columns: Set it to False for a target that accepts any fields.
    """

    scope: Scope
    stores_rejected_messages: bool = True
    has_columns: bool = True

    @abstractmethod
    def sink(self, name: str = "sink") -> OutboxSink:
        """Return a new, unopened sink that appends to the table of this test.

        The table must reject only the rows that `refused` returns.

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
        """Terminate any connections that the sinks have open, from the server side."""

    def row(self, number: int) -> object:
        """Build a valid test row, as an agent would yield it. The default is `{"id": number}`.

        Args:
            number: The number that identifies the row, starting at 1.
        """
        return {"id": number}

    @abstractmethod
    def refused(self, number: int) -> object:
        """Build a test row that the sink's `encode` accepts but the target system rejects.

        Return None if there is no such row. The suite then uses an invalid message instead.

        Args:
            number: The number that identifies the row, starting at 1.
        """


class OutboxContract:
    """A pytest suite that tests a custom `OutboxSink`.

    Subclass it under a name that starts with `Test`, and provide a fixture `target` that returns a
    `TargetSystem`.
    """

    _sinks: list[OutboxSink]

    def setup_method(self) -> None:
        self._sinks = []

    def teardown_method(self) -> None:
        for sink in self._sinks:
            sink.close()

    def _open_sink(self, target: TargetSystem, name: str = "sink") -> OutboxSink:
        sink = target.sink(name)
        self._sinks.append(sink)
        sink.open(target.scope)
        return sink

    def test_rows_and_progress_become_visible_with_the_commit(self, target: TargetSystem) -> None:
        sink = self._open_sink(target)
        sink.write([_build_outbox_run(target, sink, 0, [1, 2])])
        _assert_equal(target.visible(), [], "rows must not be visible before commit()")
        sink.commit()
        _assert_equal(target.visible(), [1, 2], "rows must be visible after commit()")
        _assert_equal(
            dict(sink.progress()),
            {0: Progress(_TOPIC, 2)},
            "progress must be committed with the rows",
        )

    def test_what_was_not_committed_is_rolled_back_by_the_next_write(
        self, target: TargetSystem
    ) -> None:
        sink = self._open_sink(target)
        sink.write([_build_outbox_run(target, sink, 0, [1])])
        sink.write([_build_outbox_run(target, sink, 0, [2])])
        sink.commit()
        _assert_equal(target.visible(), [2], "write() must roll back an earlier uncommitted write")
        sink.write([_build_outbox_run(target, sink, 1, [3], expected=1)])
        sink.close()
        again = self._open_sink(target)
        _assert_equal(
            dict(again.progress()),
            {0: Progress(_TOPIC, 1)},
            "close() must discard an uncommitted write",
        )

    def test_a_run_is_applied_once(self, target: TargetSystem) -> None:
        first, second = self._open_sink(target), self._open_sink(target)
        run = _build_outbox_run(target, first, 0, [1, 2])
        _write_and_commit(first, run)
        for sink in (first, second):
            _assert_raises(ProgressMoved, sink.write, [run])
        _write_and_commit(second, _build_outbox_run(target, second, 2, [3], expected=2))
        _assert_raises(
            ProgressMoved, first.write, [_build_outbox_run(target, first, 2, [3, 4], expected=2)]
        )
        _assert_equal(
            target.visible(), [1, 2, 3], "a run that was already applied must not be applied again"
        )

    def test_progress_that_another_topic_left_lets_nothing_pass(self, target: TargetSystem) -> None:
        sink = self._open_sink(target)
        _write_and_commit(sink, _build_outbox_run(target, sink, 0, [1]))
        other = _build_outbox_run(target, sink, 1, [2], expected=1, topic_id="topic-2")
        _assert_raises(ProgressMoved, sink.write, [other])
        _assert_raises(ProgressMoved, sink.write, [_build_outbox_run(target, sink, 1, [2])])
        _assert_equal(
            target.visible(),
            [1],
            "a run that does not match the stored progress must not be applied",
        )

    def test_runs_of_several_partitions_are_applied_all_or_none(self, target: TargetSystem) -> None:
        sink = self._open_sink(target)
        one, two = (
            _build_outbox_run(target, sink, 0, [1]),
            _build_outbox_run(target, sink, 0, [2], number=1),
        )
        sink.write([one, two])
        sink.commit()
        further = _build_outbox_run(target, sink, 1, [3], expected=1)
        _assert_raises(ProgressMoved, sink.write, [further, two])
        _assert_equal(
            target.visible(), [1, 2], "ProgressMoved in one partition must roll back all partitions"
        )
        _write_and_commit(sink, further)
        _assert_equal(
            target.visible(), [1, 2, 3], "the other partitions must be applied on a retry"
        )

    def test_sinks_of_other_names_have_a_progress_of_their_own(self, target: TargetSystem) -> None:
        sink, other = self._open_sink(target), self._open_sink(target, "other")
        _write_and_commit(sink, _build_outbox_run(target, sink, 0, [1]))
        _assert_equal(
            dict(other.progress()), {}, "a sink with another name must have its own progress"
        )
        _write_and_commit(other, _build_outbox_run(target, other, 0, [2]))
        _assert_equal(target.visible(), [1, 2], "both sinks must write their rows")

    def test_the_target_keeps_its_identity(self, target: TargetSystem) -> None:
        sinks = [target.sink(), target.sink(), target.sink("other")]
        with ThreadPoolExecutor(len(sinks)) as pool:
            identities = set(pool.map(_read_target_identity, sinks, [target] * len(sinks)))
        _assert_equal(len(identities), 1, "concurrent open() calls must return the same identity")
        _assert_equal(
            {_read_target_identity(target.sink(), target)},
            identities,
            "a later open() must return the same identity",
        )

    def test_a_refused_row_leaves_nothing_and_is_named(self, target: TargetSystem) -> None:
        sink = self._open_sink(target)
        run = _build_outbox_run(target, sink, 0, [1, 2, 3])
        first, _, last = run.messages
        run = replace(run, messages=[first, _encode_rejected_row(target, sink, 2), last])
        refusal = _assert_raises(RowsRefused, lambda: _write_and_commit(sink, run))
        _assert_equal(
            refusal.culprit in {1, None}, True, "culprit must be the rejected row's index, or None"
        )
        _assert_equal(target.visible(), [], "no rows may be written after RowsRefused")
        _assert_equal(len(sink.progress()), 0, "progress must not advance after RowsRefused")
        _write_and_commit(sink, run.part(range(1)))
        aside = run.part(range(1, 2))
        if not target.stores_rejected_messages:
            _assert_stops_at(sink, aside)
            _assert_equal(target.visible(), [1], "the rows before a rejected row must be written")
            return
        _write_and_commit(sink, aside.kept_aside("why"))
        _write_and_commit(sink, run.part(range(2, 3)))
        _assert_equal(target.visible(), [1, 3], "the rows that were not rejected must be written")
        [rejected] = sink.untold({0, 1})
        _assert_equal(
            (rejected.place, rejected.error),
            ((_TOPIC, 0, 1), "why"),
            "untold() must return the rejected row's location and error",
        )
        _assert_equal(
            rejected.message, run.messages[1], "untold() must return the rejected message unchanged"
        )
        sink.told([rejected])
        _assert_equal(sink.untold({0, 1}), [], "untold() must not return a row after told()")

    def test_no_message_is_refused_and_a_later_one_left_to_who_can_read_it(
        self, target: TargetSystem
    ) -> None:
        sink, other = self._open_sink(target), self._open_sink(target)
        run = _build_outbox_run(target, sink, 0, [1, 2, 3])
        first, _, last = run.messages
        nonsense, later = (
            replace(run, messages=[first, each, last]) for each in (_INVALID_MESSAGE, LATER_MESSAGE)
        )
        refusal = _assert_raises(RowsRefused, sink.write, [nonsense])
        _assert_equal(
            refusal.culprit in {1, None},
            True,
            "culprit must be the invalid message's index, or None",
        )
        _write_and_commit(other, run.part(range(1)))
        _assert_equal(target.visible(), [1], "RowsRefused must not block other writers")
        _assert_raises(LaterVersion, sink.write, [later.part(range(1, 3))])
        _write_and_commit(other, run.part(range(1, 2)))
        _assert_equal(target.visible(), [1, 2], "LaterVersion must not block other writers")

    def test_refused_rows_of_other_partitions_do_not_stand_before_ours(
        self, target: TargetSystem
    ) -> None:
        sink, others = self._open_sink(target), OUTBOX_UNTOLD_MAX
        rejected = [_encode_rejected_row(target, sink, 1)]
        rows = [OutboxRun(number, _TOPIC, None, 1, [0], rejected) for number in range(others + 1)]
        if not target.stores_rejected_messages:
            _assert_stops_at(sink, rows[0])
            _write_and_commit(sink, _build_outbox_run(target, sink, 0, [2], number=others))
            _assert_equal(target.visible(), [2], "a rejected row must not block other partitions")
            return
        sink.write([run.kept_aside("why") for run in rows])
        sink.commit()
        _assert_equal(
            [each.number for each in sink.untold({others})],
            [others],
            "untold() must return only rows of the requested partitions",
        )
        _assert_equal(
            len(sink.untold(set(range(others)))),
            others,
            "untold() must return the rows of all requested partitions",
        )
        _assert_equal(
            sink.untold(set()), [], "untold() must return nothing for an empty set of partitions"
        )

    def test_a_value_that_is_no_row_is_refused_at_once(self, target: TargetSystem) -> None:
        sink = self._open_sink(target)
        _assert_raises(SerializationError, sink.encode, object())
        if target.has_columns:
            _assert_raises(SerializationError, sink.encode, {"no such column": 1})

    def test_two_appliers_at_once_apply_each_run_once(self, target: TargetSystem) -> None:
        runs = 12

        def apply_all(_: int) -> int:
            sink, applied = target.sink(), 0
            sink.open(target.scope)
            deadline_s = time.monotonic() + _RECOVERY_TIMEOUT_S
            while time.monotonic() < deadline_s:
                try:
                    at = sink.progress().get(0)
                    first = at.offset if at else 0
                    if first >= runs:
                        break
                    _write_and_commit(
                        sink,
                        _build_outbox_run(target, sink, first, [first + 1], expected=first or None),
                    )
                    applied += 1
                except ParticipantUnavailable:
                    time.sleep(_PAUSE_S)
            sink.close()
            return applied

        with ThreadPoolExecutor(2) as pool:
            applied = list(pool.map(apply_all, range(2)))
        _assert_equal(
            target.visible(), list(range(1, runs + 1)), "each row must be written exactly once"
        )
        _assert_equal(sum(applied), runs, "each run must be applied by exactly one writer")

    def test_broken_connections_lose_and_double_nothing(self, target: TargetSystem) -> None:
        sink = self._open_sink(target)
        for number in range(1, 7):
            breaks = iter((target.break_connections,))
            deadline_s = time.monotonic() + _RECOVERY_TIMEOUT_S
            while not _try_apply_row_once(target, sink, number, next(breaks, _do_nothing)):
                _assert_equal(
                    time.monotonic() < deadline_s,
                    True,
                    "the sink must reconnect after its connections break",
                )
                time.sleep(_PAUSE_S)
        _assert_equal(target.visible(), list(range(1, 7)), "each row must be written exactly once")


def _try_apply_row_once(
    target: TargetSystem, sink: OutboxSink, number: int, before_commit: Callable[[], None]
) -> bool:
    """Write and commit the test row ``number`` through ``sink``, unless it is already applied.

    Return False if the target system is unavailable.
    """
    try:
        at = sink.progress().get(0)
        if at is not None and at.offset == number:
            return True
        sink.write(
            [_build_outbox_run(target, sink, number - 1, [number], expected=number - 1 or None)]
        )
        before_commit()
        sink.commit()
    except ParticipantUnavailable:
        return False
    return True


def _do_nothing() -> None:
    """Do nothing."""


def _read_target_identity(sink: OutboxSink, target: TargetSystem) -> str:
    identity = sink.open(target.scope)
    sink.close()
    return identity


def _build_outbox_run(
    target: TargetSystem,
    sink: OutboxSink,
    first: int,
    numbers: list[int],
    *,
    expected: int | None = None,
    number: int = 0,
    topic_id: str = _TOPIC,
) -> OutboxRun:
    messages = [message for each in numbers for message in sink.encode(target.row(each)).payload]
    offsets = list(range(first, first + len(messages)))
    return OutboxRun(number, topic_id, expected, offsets[-1] + 1, offsets, messages)


def _encode_rejected_row(target: TargetSystem, sink: OutboxSink, number: int) -> bytes:
    row = target.refused(number)
    return _INVALID_MESSAGE if row is None else sink.encode(row).payload[0]


def _assert_stops_at(sink: OutboxSink, rejected: OutboxRun) -> None:
    """Check that a sink which cannot store a rejected message leaves it in the outbox."""
    _assert_equal(sink.on_error, OnRefused.STOP, "a sink that stores no rejected rows must stop")
    before = dict(sink.progress())
    _assert_raises(RowsRefused, _write_and_commit, sink, rejected)
    _assert_equal(dict(sink.progress()), before, "progress must not pass a rejected row")
    _assert_equal(sink.untold({rejected.number}), [], "untold() must return nothing")


def _write_and_commit(sink: OutboxSink, run: OutboxRun) -> None:
    sink.write([run])
    sink.commit()


def _assert_equal(found: object, wanted: object, rule: str) -> None:
    if found != wanted:
        raise AssertionError(f"{rule}: expected {wanted!r}, found {found!r}")


def _assert_raises[E: Exception](
    kind: type[E], call: Callable[..., object], *arguments: object
) -> E:
    try:
        call(*arguments)
    except kind as error:
        return error
    raise AssertionError(f"expected {kind.__name__} to be raised")
