"""A member of the group serves for long, in the process of a command that starts quickly."""

from __future__ import annotations

import gc

from onceflow.cli import meta_serve
from onceflow.cli.meta_options import HTTP_OFF
from onceflow.http.access_control import Protection
from onceflow.limits import STARTING_OBJECTS_MAX


def test_a_member_looks_for_garbage_often_and_shortly(monkeypatch):
    found, before = [], gc.get_threshold()

    def run(serving):
        serving.close()
        found.append(gc.get_threshold()[0])

    monkeypatch.setattr(meta_serve, "run_process", run)
    gc.set_threshold(STARTING_OBJECTS_MAX)
    try:
        meta_serve.run_member(None, HTTP_OFF, Protection(), None)
    finally:
        gc.set_threshold(*before)
    assert found == [meta_serve.SERVING_OBJECTS_MAX]
