"""Draws the parameters of programs, and their input."""

import collections
import json
from typing import NamedTuple

ORIGIN, SPAN, LEAD = 1_680_000_000_000, 840_000, 30_000  # ms; SPAN is a multiple of every step
WINDOWS = {
    "tumbling",
    "hopping",
    "regrouped_windows",
    "cogroup",
    "chained_windows",
    "join_then_windows",
}
JOINS, LOOKUPS, TABLE_JOINS = (
    {"stream_join", "self_join"},
    {"stream_table", "versioned_table"},
    {"table_join", "foreign_key_join"},
)
TWO_TOPICS = {"cogroup", "join_then_windows", "stream_join"} | LOOKUPS | TABLE_JOINS
HAS_FOLLOWED_TABLE = LOOKUPS | TABLE_JOINS
HAS_BATCH_API = {"tumbling", "hopping", "regrouped_windows", "session", "versioned_table"} | JOINS
OPERATORS = sorted(WINDOWS | JOINS | LOOKUPS | TABLE_JOINS | {"session", "sliding"})


class Record(NamedTuple):
    topic: str
    key: int | None
    value: int | None  # 100 * group + a serial number
    ms: int


class Scenario(NamedTuple):
    program: dict
    records: list[Record]


def make_program(op, rng):
    def pick(*seconds):
        return round(1000 * rng.choice(seconds))

    p, grace = {"op": op}, pick(0, 0, 0.001, 1, 2.5, 4)
    if op in WINDOWS:
        size = pick(1, 2, 3, 4, 5, 6)
        step = rng.randrange(1000, size + 1, 1000) if op == "hopping" else size
        p |= {"size": size, "step": step, "grace": grace}
    if op == "chained_windows":
        p["inner"] = rng.choice([each for each in (1000, 2000, 3000) if p["size"] % each == 0])
    if op == "session":
        p |= {"gap": pick(0.5, 1, 2, 3), "grace": grace}
    if op == "sliding":
        p |= {"size": pick(1, 2, 3, 5), "grace": grace}
    if op in JOINS or op == "join_then_windows":
        first, last = rng.choice(
            [(0, 0), (0, 2), (-2, 0), (-1, 1), (-3, 3), (-1, 4), (1, 3), (-4, -2), (-0.5, 0.999)]
        )
        how = "inner" if op != "stream_join" else rng.choice(["inner", "left", "outer"])
        p |= {
            "first": round(first * 1000),
            "last": round(last * 1000),
            "join_grace": grace,
            "how": how,
        }
    if op in LOOKUPS | TABLE_JOINS:
        p["how"] = rng.choice(
            ["inner", "left", "outer"] if op == "table_join" else ["inner", "left"]
        )
    if op == "versioned_table":
        p["history"] = pick(1, 3, 5, 100)
    return p


def make_scenario(p, rng, mode):
    """Few keys, equal times, boundaries and nulls. Only live scenarios exceed the grace period."""
    op = p["op"]
    is_late_allowed = mode == "live" and op not in ("join_then_windows", "chained_windows")
    limit = (
        8000
        if is_late_allowed and rng.random() < 0.5
        else p.get("join_grace", p.get("grace", min(8000, p.get("history", 4000))))
    )
    keys, nulls, newest, records = rng.randint(1, 3), rng.choice([0, 0, 0.1]), 0, []
    for serial in range(1, rng.randint(3, 12)):
        if rng.random() < 0.35:
            ms = max(
                newest - limit,
                newest - rng.choice([0, 1, 999, 1000, 2000, 3000, 4001, 8000, limit]),
            )
        else:
            ms = max(
                newest,
                (newest // 1000 + rng.choice([0, 1, 1, 2, 3, 5])) * 1000
                + rng.choice([0, 0, 0, -1, 1, 500, 950]),
            )
        newest = max(newest, ms)
        topic = rng.choice("ab") if op in TWO_TOPICS else "a"
        is_table = op in TABLE_JOINS or (op in LOOKUPS and topic == "b")
        key, value = rng.randrange(keys), 100 * rng.choice([0, 0, 1, 1, 2, 9]) + serial
        # A dead letter slows a backlog.
        if rng.random() < nulls * (1 if not is_table else 0.2 if mode == "live" else 0):
            key = None
        elif rng.random() < (0.25 if is_table else nulls) and op not in (
            "sliding",
            "regrouped_windows",
        ):
            value = None
        records.append(Record(topic, key, value, ms))
    if mode != "live" and op == "stream_table":  # Both engines merge a backlog in this order.
        records.sort(key=lambda r: (r.ms, r.topic == "a"))
    return Scenario(p, records)


def lay_out(scenarios):
    """Give the scenarios of one program their own keys and periods, to run them in turn.

    Marker records (scenario 0) between them close the previous windows, and level the watermarks.
    """
    lanes = collections.defaultdict(list)
    for number, scenario in enumerate(scenarios, 1):
        lanes[json.dumps(scenario.program)].append((number, scenario.records))
    for program, members in lanes.items():
        p, rows = json.loads(program), []
        if p["op"] == "stream_table":  # In every partition, the table begins before the stream.
            rows += [
                (topic, f"0.{key}", 0, ORIGIN - 1000 + (topic == "a"))
                for topic in "ba"
                for key in range(10)
            ]
        for place, (number, records) in enumerate([*members, *[(0, [])] * 3]):
            base = ORIGIN + place * SPAN
            rows.append(("a", "0.0", 0, base))
            if p["op"] in TWO_TOPICS:
                rows.append(("b", "0.0", 0, base + p.get("first", 0)))
            for topic, key, value, ms in records:
                rows.append(
                    (
                        topic,
                        None if key is None else f"{number}.{key}",
                        None if value is None else number * 100_000 + value,
                        base + LEAD + ms,
                    )
                )
        yield p, rows, {ORIGIN + place * SPAN: number for place, (number, _) in enumerate(members)}
