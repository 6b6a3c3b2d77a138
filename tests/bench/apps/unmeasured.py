"""Import it before an app, and the worker of that process measures nothing.

What it costs to measure is the difference to the same app without this. librdkafka's statistics
stay on in both.
"""

from __future__ import annotations

from onceflow.observe.metrics import WorkerMetrics

_KEPT = {"render_prometheus"}


def _nothing(*_, **__):
    """Measure nothing."""


for _name in dir(WorkerMetrics):
    if not _name.startswith("_") and _name not in _KEPT:
        setattr(WorkerMetrics, _name, _nothing)
