"""Runs a procedure of `onceflow.decisions` step by step, as the engine does."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Generator


class ProcedureStepper:
    """Steps through a procedure, returning each effect and finally the procedure's result."""

    def __init__(self, steps: Generator[Any, Any, Any]) -> None:
        self._steps = steps

    def begin(self) -> Any:
        """Return the first effect."""
        return self.answer(None)

    def answer(self, event: Any) -> Any:
        """Send the outcome of an effect; return the next effect or the result."""
        try:
            return self._steps.send(event)
        except StopIteration as end:
            return end.value
