"""Lets a command import the engine before the demo needs the command.

Most of the demo's commands spend more time on imports than on their work. The demo
therefore launches a command early, while the previous step is still in progress. The
command imports the engine, and waits for one line on standard input. It does not import
the application or connect to anything until that line arrives.
"""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Mapping
from importlib import import_module

import orjson

from onceflow.limits import STARTING_OBJECTS_MAX

_PRELOADED_MODULES = ("onceflow.engine.adapter.app", "onceflow.engine.adapter.worker")


def encode_start_request(environ: Mapping[str, str]) -> bytes:
    """Return the line of standard input that instructs a preloaded command to start running.

    The line carries ``environ``, the additional environment variables for the command.
    """
    return orjson.dumps(dict(environ)) + b"\n"


def preload_and_wait() -> None:
    """Import the engine, and return when the start request arrives.

    Raises:
        SystemExit: standard input was closed without a request, so the command must not run.
    """
    gc.set_threshold(STARTING_OBJECTS_MAX)
    for name in _PRELOADED_MODULES:
        import_module(name)
    request = sys.stdin.buffer.readline()
    if not request:
        raise SystemExit(0)
    os.environ.update(orjson.loads(request))
