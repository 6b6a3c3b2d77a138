"""Tells an outage from a window or timer whose callback can never succeed, as for a record."""

from __future__ import annotations

import math
from collections.abc import Hashable
from typing import Final

from onceflow.decisions.outage_evidence import OutageEvidence
from onceflow.engine.failures.call_observer import CallObserver
from onceflow.engine.failures.service_errors import TransientErrors
from onceflow.environment import env

_FORGET_S: Final = 600.0
"""How long after its last failure a call is forgotten. Its timer may have been cancelled."""


class CallbackEvidence:
    """Weighs the calls of each table's callback, while one of them is failing.

    Fields:
        observers: by the name of the table, for the tables that have a failing call.
    """

    def __init__(self) -> None:
        self.observers: Final[dict[str, CallObserver]] = {}
        self._forget_at_s: dict[Hashable, float] = {}

    def judge_failure(self, table: str, call: Hashable, error: BaseException) -> bool:
        """Note a failure, and return whether other calls show that it is no outage."""
        if (observer := self.observers.get(table)) is None:
            observer = CallObserver(TransientErrors((), needs_evidence=True), OutageEvidence())
            self.observers[table] = observer
        if not observer.has_failures:  # Then the call was not observed.
            observer.fail_record(call, error, is_single=True)
        is_at_fault = observer.evidence.is_at_fault(call)
        self._forget_at_s[call] = -math.inf if is_at_fault else env.monotonic() + _FORGET_S
        return is_at_fault

    def forget_finished_calls(self) -> None:
        """Forget the calls that were found at fault, or are no longer repeated."""
        now_s = env.monotonic()
        self._forget_at_s = {call: at_s for call, at_s in self._forget_at_s.items() if at_s > now_s}
        for table, observer in [*self.observers.items()]:
            observer.evidence.forget(lambda call: call not in self._forget_at_s)
            if not observer.has_failures:
                del self.observers[table]
