"""Runs a procedure of `onceflow.decisions` step by step, as the engine does."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Generator


class Asking:
    """Gives the effects of a procedure, and at its end what it returns."""

    def __init__(self, steps: Generator[Any, Any, Any]) -> None:
        self._steps = steps

    def begin(self) -> Any:
        """Give the first effect."""
        return self.answer(None)

    def answer(self, event: Any) -> Any:
        """Answer an effect; give the next one."""
        try:
            return self._steps.send(event)
        except StopIteration as end:
            return end.value
