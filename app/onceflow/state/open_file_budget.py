"""Divides the process's limit on open files among its state stores.

If a store has more SST files than it may keep open, RocksDB must close and reopen files during
lookups. Reopening a file takes longer than the lookup itself, and RocksDB does not report the
problem. So the process raises its limit as far as allowed, and gives each store an equal share.
"""

from __future__ import annotations

import resource
from contextlib import suppress

from onceflow.limits import OTHER_FILES, STORE_OPEN_FILES_MAX, STORE_OPEN_FILES_MIN

_UNLIMITED = 2**31


def raise_open_file_limit() -> int:
    """Raise the soft open-file limit to the hard limit if possible. Return the new soft limit."""
    # macOS has an unlimited hard limit, and rejects it as the soft limit.
    with suppress(ValueError, OSError):
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return _UNLIMITED if soft == resource.RLIM_INFINITY else soft


def compute_open_files_per_store(allowed: int, stores_max: int) -> int:
    """Return how many SST files each store may keep open, if the process limit is ``allowed``."""
    share = (allowed - OTHER_FILES) // max(1, stores_max)
    return min(STORE_OPEN_FILES_MAX, max(STORE_OPEN_FILES_MIN, share))


def min_open_file_limit(stores_max: int) -> int:
    """Return the lowest limit on open files that a process with ``stores_max`` stores needs."""
    return stores_max * STORE_OPEN_FILES_MIN + OTHER_FILES
