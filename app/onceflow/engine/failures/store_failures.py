"""Reacts to a state store that fails while the worker runs.

A store reports its failure here before it raises, so the reaction does not depend on what the
caller does with the exception. An agent may catch it, or raise another one.

If a task's store is damaged, the transaction is aborted, and the worker takes over its partitions
again. The takeover finds the store marked as damaged, and rebuilds it from its changelogs.

The worker exits if a rebuild cannot help, as with a full disk. It also exits if the replica of a
global table is damaged, and the next start rebuilds the replica. Timers and web views read replicas
at any time, and would get wrong values from one that is half restored.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.epoch_states import UNDECIDED, EpochState
from onceflow.engine.execution.side_effect_guard import mark_attempt_uncommittable
from onceflow.environment import env
from onceflow.errors import OnceflowError, StaleAttempt, StorageFailed, TaskCorrupted
from onceflow.observe.health import WorkerState
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.state.store_reader import StoreReader

log = EventLogger(__name__)

REBUILDS_MAX: Final = 3
"""How often a worker rebuilds one store within `_REBUILD_PERIOD_S`, before it exits instead."""

_REBUILD_PERIOD_S: Final = 86_400.0
"""How long a rebuild is counted. A large store takes hours to restore."""


@dataclass(eq=False)
class StoreFailureHandler:
    """Has a damaged state store rebuilt, or stops the worker.

    Fields:
        is_replica: a function that returns whether a store is the replica of a global table.
    """

    context: WorkerContext
    gate: RecordDeliveryGate
    inbox: CommitEventInbox
    is_replica: Callable[[StoreReader], bool]

    def __post_init__(self) -> None:
        self._damaged: dict[Path, StoreReader] = {}
        self._rebuilt_at_s: dict[Path, list[float]] = {}

    @property
    def has_damaged_store(self) -> bool:
        """Whether a damaged store is still open. Any failure may then be its consequence."""
        return bool(self._damaged) and any(store.is_open for store in self._damaged.values())

    def on_store_failed(self, store: StoreReader, error: OnceflowError) -> None:
        """Handle the error that ``store`` is about to raise. Any thread may call this method."""
        if self.gate.loop.is_other_thread:
            self.gate.loop.post(partial(self.on_store_failed, store, error))
        elif not isinstance(error, TaskCorrupted) or self.is_replica(store):
            self.context.fail(error)
        elif store.is_open:
            if self.inbox.machine.state in {EpochState.OPEN, *UNDECIDED}:
                mark_attempt_uncommittable(self.gate, StaleAttempt(str(error)))
            if self._damaged.get(store.path) is not store:
                self._damaged[store.path] = store
                self._report_damage(store.path, error)
                self.inbox.post(ev.StoreDamaged())

    def _report_damage(self, path: Path, error: TaskCorrupted) -> None:
        now_s = env.monotonic()
        recent = [s for s in self._rebuilt_at_s.get(path, ()) if now_s - s < _REBUILD_PERIOD_S]
        if len(recent) >= REBUILDS_MAX:
            failing = StorageFailed(
                f"A state store is damaged again after {len(recent)} rebuilds, so its disk is "
                "probably failing. No data is lost. Replace the disk, then start the worker "
                f"again. See 'onceflow docs disaster-recovery'. The last error was: {error}"
            )
            # Exit after the read has ended, so that the reader holds no lock.
            self.gate.loop.post(partial(self.context.fail, failing))
            return
        self._rebuilt_at_s[path] = [*recent, now_s]
        log.error(
            LogEvent.STORE_DAMAGED,
            error=str(error),
            meaning="the open transaction is aborted, and its records are reprocessed after the "
            "store has been rebuilt; no record counts as failed",
        )
        if not self.context.is_stopping:
            self.context.report_state(WorkerState.RESTORING)

    def abandon_if_damaged(self) -> AbstractContextManager[None, bool]:
        """End the ``with`` block without an error if it meets a store that awaits its rebuild.

        Use this only for work whose results the rebuild discards: all tasks are closed, and
        restored from their changelogs.
        """
        return self

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> bool:
        return isinstance(error, TaskCorrupted) and self.has_damaged_store
