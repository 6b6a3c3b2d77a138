"""The input of a design, and the times of its hold-up. All times count from the worker's start."""

from __future__ import annotations

from typing import NamedTuple

USERS = ("ann", "gus", "zoë", "ida")
"""Each of up to three partitions has one of these keys."""
BAD_USER = USERS[0]

LIVE_S = 2
"""When live traffic begins. The worker has long been running by then."""
MIDDLE_S = 4.1
"""When a hold-up begins that does not last from the start."""
RECOVERY_S = 14
DELAY_S = 1
"""How old a record is at least when it is written. This tells its time from the wall clock's."""
LAG_S = 8


class Input(NamedTuple):
    written_s: float
    topic: str
    key: str
    value: dict
    time_s: float


def list_inputs(design):
    """Return the records of all parts, in the order of writing."""
    records = [each for part in design.parts for each in _iter_inputs(part)]
    if design.hold_up and design.hold_up.kind in {"lag", "silence"}:
        records = _hold_up_topic(records, design.hold_up)
    return sorted(records, key=lambda each: each.written_s)


def _iter_schedule(traffic):
    """Yield the user of each business event, when it is written, and its event time."""
    if traffic == "burst":  # Most of it has one key.
        for n in range(48):
            yield USERS[n // 6 % 4 if n % 6 == 5 else 1], LIVE_S, LIVE_S - DELAY_S - (50 - n) / 10
        return
    for n in range(12):
        is_backlog = traffic == "backlog" and n < 8
        at_s = n * 0.6 - 6 if is_backlog else LIVE_S + (n - 8 * (traffic == "backlog")) * 0.6
        yield USERS[n % 4], (0 if is_backlog else at_s), at_s - DELAY_S


def _iter_inputs(part):
    def write(role, value, written_s, time_s):
        if (topic := f"{part.name}-{role}") in part.inputs:
            yield Input(written_s, topic, part.get_key(topic, value["user"]), value, time_s)

    # Only a burst begins with an empty table. A global table is not merged, so it gets no changes.
    if part.traffic != "burst" or part.reference == "global":
        for n, user in enumerate(USERS):
            yield from write("reference", {"n": n, "user": user}, 0, n - 20)
    for n, (user, written_s, time_s) in enumerate(_iter_schedule(part.traffic)):
        value = {"n": n, "id": n - 4 * (n % 8 == 4), "user": user, "cents": 100 + n}
        # The initial load of a rekeyed table may or may not include the changes in a backlog.
        if n % 3 == 0 and part.reference != "global" and (written_s or part.reference != "rekeyed"):
            yield from write("reference", {"n": 10 + n, "user": user}, written_s, time_s - 0.05)
        yield from write("input", value, written_s, time_s)
        for role in ("replies", "refunds", "notes") if n % 3 == 0 else ("replies",):
            yield from write(role, value, written_s, time_s + 0.05)


def _hold_up_topic(records, hold_up):
    """Make a topic's producer lag or stop, and then send a current record for each of its keys."""
    held = [each for each in records if each.topic == hold_up.target]
    latest = [
        each._replace(
            written_s=RECOVERY_S,
            value=each.value | {"n": 100 + n, "id": 100 + n},
            time_s=RECOVERY_S - DELAY_S - 1 + n / 10,
        )
        for n, each in enumerate({each.key: each for each in held}.values())
    ]
    if hold_up.kind == "lag":
        held = [each._replace(time_s=each.time_s - LAG_S) for each in held]
    else:
        held = [each for each in held if each.written_s < LIVE_S]
    return [each for each in records if each.topic != hold_up.target] + held + latest
