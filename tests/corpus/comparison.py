"""How two runs of a program are compared."""

from __future__ import annotations

import re
from collections import Counter

from corpus.results import Log, Row

WALL_CLOCK = "wall clock"
INTERNAL_KEY = re.compile(rb"^\[null,|,\[1e\+300,1e\+300\]\]$")
"""The changelog keys of a table's event time, and of the packed timers or sessions of a key."""
TIMER_KEY = re.compile(rb"^(?!\[null,).*,\[1e\+300,1e\+300\]\]$")
"""The changelog key of the packed timers or sessions of a key."""
DUE_MARKERS = (b"session", b"timer")
"""The values of the changelog records that index sessions and timers by their due time."""
STRING_OR_WHITESPACE = re.compile(rb'("(?:[^"\\]|\\.)*"|\s+)')
PART_SIZE = re.compile(rb"(\[\d{13},\d{13}),\d+\]")
"""The head of a session or a timer has the size of each value, which includes its notes."""
INDEX_TIME = re.compile(rb"^\[(\d+),")
"""The packed sessions of a key begin with the time of the key's index entry."""
BOOKKEEPING = ("-onceflow-positions", "-outbox")
"""Endings of topics whose records name the worker process. Continued runs depend on them."""
INTERNAL_TOPICS = ("-changelog", "-changelog-internal", "-repartition", "-rows")


def whole_output(result):
    """All records, and the final content of sinks and tables, by their names."""
    return _output_after(result, Log())


def later_output(result):
    """Like `whole_output`, but without the records of the first half."""
    return _output_after(result, result.first_half)


def carried_state(result):
    """The final entries of tables, and the values that the second half has sent to other topics.

    Both show a lost entry. Partitions, keys and headers are left out, because stored data decides
    how keys are written, and internal topics, because it decides their names.
    """
    return {
        name: sorted((Row(value=row.value) for row in rows), key=repr)
        if name in result.log.records
        else rows
        for name, rows in later_output(result).items()
        if name not in result.sinks and not name.endswith(INTERNAL_TOPICS)
    }


def _output_after(result, earlier):
    if result.error:
        return {"error": [Row(value=result.error)]}
    found = result.sinks | {
        name: _without_entry_times(rows) for name, rows in result.tables.items()
    }
    for name, records in result.log.records.items():
        if name.endswith(BOOKKEEPING):
            continue
        ends = Counter(partition for *_, partition, _ in earlier.records.get(name, ()))
        redundant = _redundant_timer_tombstones(records) if name.endswith("-changelog") else ()
        has_sessions = name.endswith("-changelog") and any(e[1] == b"session" for e in records)
        compared = _without_index_times(records) if has_sessions else records
        found[name] = [
            Row(partition, key, value, _timestamp(result, timestamp_s), stable_headers(headers))
            for key, value, timestamp_s, headers, partition, offset in compared
            if offset >= ends[partition] and (partition, offset) not in redundant
        ]
        if name.endswith("-changelog"):  # only the order within one key has a meaning
            rows = sorted(map(_split_notes, found[name]), key=lambda row: (row.partition, row.key))
            internal = {
                key
                for key, value, *_ in records
                if INTERNAL_KEY.search(key) or value in DUE_MARKERS
            }
            found[name] = _without_entry_times(row for row in rows if row.key not in internal)
            found[f"{name}-internal"] = [row for row in rows if row.key in internal]
    return found


def _without_entry_times(rows):
    """Leave out the times that a table join stores. The timestamps of its results show them."""
    return [row for row in rows if r"\x00time " not in str(row.key)]


def _redundant_timer_tombstones(records):
    """Return the positions of tombstones that delete nothing in a timer or session changelog."""
    redundant, values = set(), {}
    if any(TIMER_KEY.search(key) for key, *_ in records):
        for key, value, *_, partition, offset in records:
            if value is None and values.get((partition, key)) is None:
                redundant.add((partition, offset))
            values[partition, key] = value
    return redundant


def _without_index_times(records):
    """Yield a session changelog without its index, whose entries are valid at any early time.

    The time in a key's sessions is removed only if the changelog has that index entry.
    """
    index = {key for key, value, *_ in records if value == b"session"}
    last = {}
    for key, stored, *others, partition, offset in records:
        value = stored
        if TIMER_KEY.search(key) and (head := INDEX_TIME.match(stored or b"")):
            seconds = repr(int(head[1]) / 1000).encode()
            if key.replace(b"1e+300", seconds) in index:
                value = b"[" + stored[head.end() :]
        is_index_move = value != stored and last.get((partition, key)) == value
        last[partition, key] = value
        if key not in index and not is_index_move:
            yield key, value, *others, partition, offset


def _timestamp(result, timestamp_s):
    return WALL_CLOCK if timestamp_s >= int(result.started_s) else timestamp_s


def _split_notes(row):
    if row.value is None:
        return row
    value = PART_SIZE.sub(rb"\1]", row.value)
    parts = STRING_OR_WHITESPACE.split(value)
    return row._replace(
        value=b"".join(part for part in parts if part.strip()),
        notes=b"".join(part for part in parts if not part.strip()),
    )


def stable_headers(headers):
    """Leave out sort keys, key origins and stack traces, and keep only the class of an error."""
    return tuple(
        (name, re.match(rb"(?:\w+\.)*(\w*)", value)[1] if name == "onceflow-error" else value)
        for name, value in headers
        if name not in {"onceflow-stack", "onceflow-order", "onceflow-key-origin"}
    )


def observable_differences(expected, found):
    """Like `differences`, but without the data that only onceflow reads.

    That is the notes and the internal records of changelogs, whose effects show in the entries
    that programs read and in their results, and the onceflow headers that only ``found`` has.
    """
    return differences(_observable(expected, expected), _observable(found, expected))


def _observable(output, expected):
    kept = {}
    for name, rows in output.items():
        if name.endswith("-changelog-internal"):
            continue
        known = {header for row in expected.get(name, ()) for header, _ in row.headers}
        kept[name] = [
            row._replace(notes=b"", headers=_without_added(row.headers, known)) for row in rows
        ]
    return kept


def _without_added(headers, known):
    return tuple(
        (name, value)
        for name, value in headers
        if name in known or not name.startswith("onceflow-")
    )


def differences(expected, found):
    """Describe each difference between two runs, by a name such as ``totals:key``.

    The name is that of a topic or sink, and of the field of `Row` that differs. It ends with
    ``:count`` if the number of rows differs, and with ``:order`` if equal fields are arranged
    differently. If only one of the runs ended with an error, that is the only difference.
    """
    if ("error" in expected) != ("error" in found):
        return {"error": _contrast(expected.get("error", []), found.get("error", []))}
    return {
        f"{name}:{aspect}": text
        for name in sorted({*expected, *found})
        for aspect, text in _aspects(expected.get(name, []), found.get(name, [])).items()
    }


def _aspects(expected, found):
    if len(expected) != len(found):
        return {"count": _contrast(expected, found)}
    aspects = {}
    for name in Row._fields:
        before, after = ([getattr(row, name) for row in rows] for rows in (expected, found))
        if Counter(before) != Counter(after):
            aspects[name] = _contrast(before, after)
    blank = dict.fromkeys(aspects)
    before, after = ([row._replace(**blank) for row in rows] for rows in (expected, found))
    arranged = Counter if "partition" in aspects else list
    if arranged(before) != arranged(after):
        pairs = ((one, other) for one, other in zip(before, after, strict=True) if one != other)
        aspects["order"] = "expected {}, found {}".format(*next(pairs))
    return aspects


def _contrast(expected, found):
    missing, extra = Counter(expected) - Counter(found), Counter(found) - Counter(expected)
    return f"expected {[*missing][:2]}, found {[*extra][:2]}"
