"""The manual's rules that make onceflow's results differ from those of Kafka Streams."""

import itertools

from differential import programs
from differential.scenarios import (
    JOINS,
    LEAD,
    TABLE_JOINS,
    TWO_TOPICS,
    WINDOWS,
    Scenario,
)

LONG = 200_000  # a grace period that no scenario exceeds
AT_END = "the result of a window has the time of its end"
FIRST_VALUE = "at a first start, the first value of a key also holds for earlier times"
IN_GRACE = (
    "a record within the grace period finds all its matches, and is not reported as unmatched"
)


def with_watermarks(scenario):
    """Pair each record with the watermark before it: the newest time of the slowest input."""
    newest = dict.fromkeys("ab" if scenario.program["op"] in TWO_TOPICS else "a", -LEAD)
    for r in scenario.records:
        yield r, min(newest.values())
        newest[r.topic] = max(newest[r.topic], r.ms)


def is_counted(p, r, api):
    key = r.key if p["op"] != "regrouped_windows" else programs.group_of(r.value)
    return key is not None and (r.value is not None or api != "batch")


def sessions_by_manual(scenario, api):
    """Return the sessions, the late records, and whether a record touched a closed session."""
    p, sessions, late, touches_closed = scenario.program, [], [], False
    for r, watermark in with_watermarks(scenario):
        if is_counted(p, r, api):
            near = [
                s
                for s in sessions
                if s[0].key == r.key and any(abs(each.ms - r.ms) <= p["gap"] for each in s)
            ]
            still_open = [
                s for s in near if max(each.ms for each in s) + p["gap"] + p["grace"] >= watermark
            ]
            touches_closed |= near != still_open
            if not still_open and r.ms + p["gap"] + p["grace"] < watermark:
                late.append(r)
            else:
                sessions = [s for s in sessions if s not in still_open] + [
                    [r, *itertools.chain(*still_open)]
                ]
    return sessions, late, touches_closed


def late_by_manual(scenario, api):
    p, op, late = scenario.program, scenario.program["op"], []
    if op == "session":
        return sessions_by_manual(scenario, api)[1]
    for r, watermark in with_watermarks(scenario):
        if op in JOINS:
            late += [r] * (r.value is not None and r.ms < watermark - p["join_grace"])
        elif op == "sliding":
            late += [r] * (r.key is not None and r.ms < watermark - p["grace"])
        elif op in WINDOWS - {"join_then_windows", "chained_windows"}:
            first_end = ((r.ms + LEAD) // p["step"] + 1) * p["step"] - LEAD
            late += [r] * (is_counted(p, r, api) and first_end + p["grace"] <= watermark)
    return late


def rewrite(scenario, got, api, mode):
    """Return the rules that apply, the scenario rewritten by them, and onceflow's rows."""
    op = scenario.program["op"]
    if op == "versioned_table":
        return rewrite_lookups(scenario, got, mode)
    if op == "stream_table" and mode == "first_start":
        return [FIRST_VALUE], prepend_first_values(scenario), got
    rules, rewritten, late = [], scenario, late_by_manual(scenario, api)
    if op in WINDOWS - {"join_then_windows"} | {"session", "sliding"}:
        rules, rewritten = rewrite_windows(scenario, late, api)
    p, records = dict(rewritten.program), rewritten.records
    if op in JOINS | {"sliding"}:
        if late:
            rules.append("a record behind the grace period is late, even if its window is open")
        elif op == "stream_join":
            is_behind = any(
                r.ms < max(e.ms for e in records[: i + 1]) - p["join_grace"]
                for i, r in enumerate(records)
            )
            rules.append("the slowest input sets the watermark" if is_behind else IN_GRACE)
        dropped = {r.value for r in late}
        records = [r for r in records if r.value not in dropped]
        # Kafka Streams emits a record that is out of order as unmatched, despite any grace period.
        if op in JOINS:
            records.sort(key=lambda r: r.ms)
        got = [
            row for row in got if op != "sliding" or row[1] not in dropped
        ]  # the agent still runs
        p["join_grace" if op in JOINS else "grace"] = LONG
    # Kafka Streams forgets a record at the last moment of its interval.
    if op == "join_then_windows":
        rules.append(IN_GRACE)
        p["join_grace"] = LONG
    if op == "self_join":
        rules.append("a record never matches itself")
    return rules, Scenario(p, records), got


def rewrite_windows(scenario, late, api):
    p, records, op, rules = dict(scenario.program), scenario.records, scenario.program["op"], []
    if op == "hopping" and p["size"] % p["step"]:
        rules.append("hopping windows END at multiples of the step")
        p["shift"] = p["size"]
    if op == "session" and sessions_by_manual(scenario, api)[2]:
        rules.append("a closed session never reopens")
        sessions = sessions_by_manual(scenario, api)[0]  # each gets its own key, to keep them apart
        records = [
            r._replace(key=10 * place + r.key) for place, s in enumerate(sessions) for r in s
        ]
        return rules, Scenario(p | {"grace": LONG}, records)
    # Kafka Streams accepts a record at this moment, but has forgotten its session.
    if op == "session":
        closing = {(r.key, r.ms + p["gap"] + p["grace"]) for r in records}
        if any((r.key, watermark) in closing for r, watermark in with_watermarks(scenario)):
            rules.append("records within the grace period give the same sessions in any order")
            records, p["grace"] = [r for r in records if not any(r is each for each in late)], LONG
    if not all(is_counted(p, r, api) for r in records):
        is_dead_letter = api == "batch" and any(r.value is None for r in records)
        rules.append(
            "an aggregate dead-letters tombstones"
            if is_dead_letter
            else "a record without a key advances the watermark"
        )
        records = [r if is_counted(p, r, api) else r._replace(key=8, value=800) for r in records]
    if op == "cogroup":
        rules.insert(0, "the slowest input sets the watermark")
        records = [
            new
            for new, old in zip(records, scenario.records, strict=True)
            if not any(old is each for each in late)
        ]
        p["grace"] = LONG
    return rules, Scenario(p, [r._replace(ms=r.ms + p.get("shift", 0)) for r in records])


def prepend_first_values(scenario):
    firsts = {r.key: r for r in reversed(scenario.records) if r.topic == "b"}
    early = [r._replace(ms=1 - LEAD) for r in firsts.values()]
    return Scenario(scenario.program, early + scenario.records)


def rewrite_lookups(scenario, got, mode):
    p, records, rules = dict(scenario.program), scenario.records, []
    newest, old = -LEAD, set()
    for r in records:
        old |= {r.value} if r.topic == "a" and r.ms < newest - p["history"] else set()
        newest = max(newest, r.ms)
    gone = {row[1] for row in got if row[2] == "gone"} & old
    records, got = (
        [r for r in records if r.value not in gone],
        [row for row in got if row[1] not in gone],
    )
    rules.append(
        "history= limits lookups (HistoryGone), not changes"
        if mode == "live"
        else "a lookup waits for the changes that exist"
    )
    p["history"] = LONG
    if mode != "live":
        records = sorted(records, key=lambda r: r.topic == "a")
    return rules, Scenario(p, records), got


def restore(op, rows):
    """Undo what `rewrite` did to keys, and apply the rule of self-joins."""
    rows = [(row[0] % 10, *row[1:]) if op == "session" else row for row in rows]
    return sorted(
        (row for row in rows if row[0] != 8 and not (op == "self_join" and row[1] == row[2])),
        key=repr,
    )


def translate_time(scenario, row, api, mode):
    """Return the rule for the timestamp of a row of Kafka Streams, and the times that it allows."""
    p, op, ms = scenario.program, scenario.program["op"], row[-1]
    if op in WINDOWS:
        return AT_END, {row[1] + p["size"] - (1 if api == "batch" else 100)}
    if op == "session":
        return AT_END, {row[2]}
    if op == "stream_join" and None in row[1:3] and row[0] is not None:
        wait_ms = max(0, p["last"] if row[2] is None else -p["first"]) + 1
        return "an unmatched record has the first time after its interval", {ms + wait_ms}
    if op in TABLE_JOINS:
        return translate_table_join_time(scenario, row, mode)
    return None, {ms}


def translate_table_join_time(scenario, row, mode):
    (key, pair, ms), is_foreign = row, scenario.program["op"] == "foreign_key_join"
    records = [r for r in scenario.records if r.key is not None]
    sides = [r for r in records if r.value is not None and r.value in (pair or ())]
    if mode != "live" and len(sides) == 1:
        [own] = sides
        other = "ab".replace(own.topic, ""), own.value // 100 if is_foreign else key, None
        times_ms = {own.ms, *(max(own.ms, r.ms) for r in records if r[:3] == other)}
        return "a deletion counts only if it is processed after the other side", times_ms
    if not is_foreign:
        return None, {ms}
    rule = "every change gives the later time of both entries"
    if sides:
        return rule, {max(ms, *(r.ms for r in sides))}
    entries, times_ms = {}, set()
    for r in records:  # Find the changes that may have caused this tombstone.
        left = entries.get(("a", key))
        if left and r == ("b", left.value // 100, None, ms):
            times_ms.add(max(ms, left.ms))
        elif left and r == ("a", key, None, ms):
            times_ms.add(max(ms, (entries.get(("b", left.value // 100)) or r).ms))
        elif r[:2] == ("a", key) and r.ms <= ms:
            times_ms.add(ms)
        entries[r[:2]] = r.value and r
    return rule, times_ms
