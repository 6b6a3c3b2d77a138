"""Limits function calls instead of seconds, so that a limit is the same on every machine."""

from __future__ import annotations

import sys
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Generator


class TooManySteps(BaseException):
    """The block exceeded its limit. A BaseException, so that error handlers do not catch it."""


@contextmanager
def limit_steps(steps: int) -> Generator[None]:
    """Raise `TooManySteps` after ``steps`` function calls in the block, including calls into C."""
    left = steps

    def count(_: Any, event: str, __: Any) -> None:
        nonlocal left
        left -= event.endswith("call")
        if left < 0:
            raise TooManySteps(steps)

    before = sys.getprofile()
    sys.setprofile(count)
    try:
        yield
    finally:
        sys.setprofile(before)
