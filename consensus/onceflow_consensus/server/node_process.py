"""Runs a node in a dedicated process, with uvloop and tuned GC and GIL settings.

This is separate from the server, because a library should not reconfigure its host process. With
uvloop, a command needs a quarter to a third less CPU time than with asyncio's default loop. That
was measured with three nodes and a client on two cores. No other module of this package imports
uvloop.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Coroutine

import uvloop

_SWITCH_INTERVAL_S = 0.0005
"""The GIL switch interval of a node's process.

The log writer thread needs the GIL to report a finished sync. With Python's default of 5 ms, that
report would take longer than the write itself.
"""

_GC_THRESHOLDS = (50_000, 20, 100)
"""The garbage collection thresholds of a node's process.

They are high because a node creates few reference cycles, and each collection pauses the node.
"""


def run_process(main: Coroutine[object, object, None]) -> None:
    """Tune this process for running a node, and run ``main`` to completion."""
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    gc.set_threshold(*_GC_THRESHOLDS)
    uvloop.run(main)
