"""Lets window, timer and expiry callbacks wait for an unavailable service.

The wait ends when the service is back, or when `callback_evidence` finds the call at fault.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.decisions.error_policy import compute_backoff_s
from onceflow.engine.failures.failure_options import resolve_failure_options
from onceflow.engine.failures.service_errors import find_failure_cause, read_retry_after_s
from onceflow.environment import env
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.settings import OnError
from onceflow.text_sanitizing import format_error

if TYPE_CHECKING:
    from onceflow.engine.delivery.callback_pausing import CallbackPauser
    from onceflow.engine.event_time.window_and_timer_callbacks import CallbackBatch

log = EventLogger(__name__)

_SERIES_GAP_S: Final = 60.0
"""How long after a retry was due a further failure counts as a new outage."""


@dataclass(eq=False)
class CallbackOutages:
    """Pauses the callbacks of a table partition after an error that is typical of an outage."""

    pauser: CallbackPauser

    def __post_init__(self) -> None:
        self._series: dict[tuple[str, int], tuple[int, float]] = {}
        """By table and partition number, the failures in a row and when their series ends."""

    def try_wait(self, batch: CallbackBatch, error: BaseException) -> bool:
        """Return whether a failed callback waits. If so, the caller must abort the transaction."""
        context = self.pauser.context
        is_retried = context.settings.on_error in {OnError.RETRY, OnError.WAIT}
        if not is_retried or find_failure_cause(error) is None:
            return False
        place = batch.table.name, batch.number
        before, ends_s = self._series.get(place, (0, 0.0))
        failures = before + 1 if env.monotonic() < ends_s else 1
        after_s = 0.0
        if context.mode.outage_failures_max is None:
            options = resolve_failure_options(context.settings)
            backoff_s = compute_backoff_s(options, failures, place)
            after_s = max(backoff_s, read_retry_after_s(error))
        elif failures > context.mode.outage_failures_max:
            return False
        self._series[place] = failures, env.monotonic() + after_s + _SERIES_GAP_S
        context.transient_errors.record(error)
        log.error(
            LogEvent.WINDOW_CLOSE_FAILED,
            table=batch.table.name,
            error=format_error(error).reason,
            meaning="the error is typical of an outage, so the call is repeated",
            exc_info=error,
        )
        self.pauser.pause_callback(batch, after_s)
        return True
