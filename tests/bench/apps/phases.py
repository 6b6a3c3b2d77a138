"""Writes the phases of each commit epoch of a worker into a file, as JSON lines."""

from __future__ import annotations

import gc
import os
import time
from pathlib import Path

import orjson

from onceflow.engine.runtime.runtime import get_runtime


def write_phases(app):
    """Write them to ``BENCH_PHASES``, if that names a file. Times are in seconds."""
    if "BENCH_PHASES" not in os.environ:
        return
    file = Path(os.environ["BENCH_PHASES"]).open("wb", buffering=0)  # noqa: SIM115 - until the end
    collected = {"s": 0.0, "since": 0.0}

    def on_collection(moment, _):
        now_s = time.perf_counter()
        if moment == "stop":
            collected["s"] += now_s - collected["since"]
        collected["since"] = now_s

    def on_epoch(ended):
        phases = {**ended.phases, "closed": ended.closed_s, "gc": collected["s"]}
        collected["s"] = 0.0
        file.write(orjson.dumps({"at": time.time(), **phases}) + b"\n")

    gc.callbacks.append(on_collection)
    board = get_runtime(app).context.status_board
    show = board.record_epoch
    board.record_epoch = lambda ended: (on_epoch(ended), show(ended))
