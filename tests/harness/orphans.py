"""Keeps the CPU time of orphaned processes countable."""

import ctypes
import sys

PR_SET_CHILD_SUBREAPER = 36
"""From Linux's <sys/prctl.h>."""


def adopt_orphans(*, is_enabled: bool = True) -> None:
    """Become the parent of orphaned descendants, on Linux.

    The CPU time of a process is added to the parent that reaps it. Workers and servers that outlive
    their parents would otherwise be missing from the total.
    """
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, int(is_enabled), 0, 0, 0)
