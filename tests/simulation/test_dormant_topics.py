"""A dormant or new topic stalls no result and loses no record, on every way to a window."""

from __future__ import annotations

import pytest

from onceflow.simulation.runner import run_in_subprocesses

SHARED = "partitions=2 workers=2"
STAGES = "send", "windows", "timers"
ROUTES = "direct", "group_by", "sorted", "sorted_previous", *STAGES, *(f"{e}+" for e in STAGES)

REGULAR = (
    f"dormant pattern group_by {SHARED}",
    "dormant list group_by idle_after=5",
    "dormant separate windows",
    "other_producer separate send",
    "restart list direct",
    "one_late_record list direct",
    "history list direct",
    "load_beside_live_input list direct partitions=2",
    "new_topics pattern direct",
    "acl_follows pattern group_by",
    "deleted_beside_history pattern direct misfits=1",
    "deleted_beside_live_input mixed group_by",
)
OTHERS = (
    *(f"{name} separate {route}" for name in ("dormant", "empty") for route in ROUTES),
    *(f"dormant pattern {route}" for route in ("direct", "sorted", *STAGES)),
    *(f"dormant separate {e} {SHARED}" for e in ("group_by", "sorted_previous", "windows")),
    *(f"empty list {route} {SHARED}" for route in ("sorted_previous", *STAGES)),
    *(f"new_topics pattern {e} {SHARED}" for e in ("direct", "group_by", "timers", "previous")),
    *(
        f"{name} list group_by partitions=2"
        for name in ("restart", "one_late_record", "history", "load_beside_live_input")
    ),
    "dormant list send idle_after=5",
    "nothing_forwarded separate send",
    "nothing_forwarded separate send+",
    f"other_producer separate send {SHARED}",
    "files_beside_live_input list direct partitions=2",
    "files_beside_live_input list group_by partitions=2",
    "acl_follows pattern direct",
    *(f"deleted_beside_history pattern {e} misfits=1" for e in ("sorted", "send", "windows")),
    "deleted_beside_history pattern group_by misfits=1 workers=2",
)


@pytest.mark.parametrize(
    "scenario", [*REGULAR, *(pytest.param(each, marks=pytest.mark.long) for each in OTHERS)]
)
def test_every_record_is_billed_on_time(scenario):
    [(_, failure)] = run_in_subprocesses("simulation.dormant_topics:play", [scenario])
    assert failure == ""
