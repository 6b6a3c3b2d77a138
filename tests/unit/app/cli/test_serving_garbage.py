"""A coordinator node is long-running, but shares its process with a CLI tuned for fast startup."""

from __future__ import annotations

import gc

from onceflow.cli import coordinator_serve
from onceflow.cli.coordinator_options import HTTP_OFF
from onceflow.http.access_control import HttpSecurity
from onceflow.limits import STARTING_OBJECTS_MAX


def test_a_node_lowers_the_gc_threshold_before_serving(monkeypatch):
    found, before = [], gc.get_threshold()

    def run(serving):
        serving.close()
        found.append(gc.get_threshold()[0])

    monkeypatch.setattr(coordinator_serve, "run_process", run)
    gc.set_threshold(STARTING_OBJECTS_MAX)
    try:
        coordinator_serve.run_node(None, HTTP_OFF, HttpSecurity(), None)
    finally:
        gc.set_threshold(*before)
    assert found == [coordinator_serve.NODE_GC_THRESHOLD]
