"""Makes `asyncio.TaskGroup` withdraw its own cancellation, as it does from Python 3.13 on.

If a child fails while its parent waits at the end of the ``async with`` block, older versions
cancel the parent and never call ``uncancel()``. `asyncio.Task.cancelling` then stays set, even if
the program handles the error. The engine relies on that count to tell a cancellation from a
``break`` or a failed record, and would repeat or abandon the record forever.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from onceflow.monkey_patching import FunctionPatcher


def _withdraw_cancellation(on_task_done: Callable[[Any, Any], None]) -> Callable[[Any, Any], None]:
    def on_child_done(group: Any, child: Any) -> None:
        state = vars(group)
        was_requested = state["_parent_cancel_requested"]
        on_task_done(group, child)
        if state["_exiting"] and state["_parent_cancel_requested"] and not was_requested:
            # The group itself catches the CancelledError, so only the count is left to correct.
            state["_parent_cancel_requested"] = False
            state["_parent_task"].uncancel()

    return on_child_done


_PATCHER = FunctionPatcher({"asyncio.taskgroups:TaskGroup._on_task_done": _withdraw_cancellation})


def install_task_group_backport() -> None:
    """Patch `asyncio.TaskGroup` for the whole process, if this version of Python needs it."""
    if sys.version_info < (3, 13):
        _PATCHER.install()
