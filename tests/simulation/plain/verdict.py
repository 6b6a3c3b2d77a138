"""Compares what a run has committed with the oracle, and allows only the listed exceptions."""

from __future__ import annotations

import dataclasses
import enum
import json
from dataclasses import dataclass, field

from onceflow.kafka.partitioner import partition_for
from simulation.plain.dictionaries import Lookup
from simulation.plain.oracle import run_on_dictionaries
from simulation.plain.program import PARTITIONERS_DIFFER, RESULTS

EXCEPTIONS = {
    "conditional assignment": "A change that the code assigns back only on some paths is "
    "discarded on the others.",
    "oldest value": "At a first start, a record that is older than all values of its key in a "
    "followed table may see the oldest of them.",
    "latest value": "A lookup in a global table may see a later value, but no earlier one.",
    "order of results": "Results that come from different input partitions may reach an output "
    "topic in any order.",
    "record without a key": "It may be dead-lettered, and then has no effect.",
    "failing record": "A record for which the code raises is dead-lettered, and has no effect.",
    "default not stored": "Unlike in a `defaultdict`, reading a default need not create an entry.",
    "skipped row": "An upsert sink may skip a row that a newer one replaces.",
    "refused write": "Until they stop too, other partitions go on without the refused record's "
    "write to one of their keys. If partitioners differ, that also holds for the unprocessed "
    "records in the partitions of a worker that has refused for that reason.",
    "rows before a refusal": "Two partitions that write one row are noticed only after both have "
    "written it, so an older row may have replaced a newer one by then.",
    "late record": "A record beyond the grace period may miss a window, if the late topic says so.",
    "read of a closed window": "If the agent does not catch the error, the late record has no "
    "effect at all, and the late topic says so.",
    "closed session": "A record beyond the grace period may start a session of its own beside one "
    "that has closed.",
    "last windows with expires": "Outside a chain, they stay open until a newer record is written "
    "to their partition of the table.",
    "late copy": "A copy may pass `deduplicate()` if it is late for all of its windows.",
    "unchecked record": "`deduplicate()` may send a record to the late topic if it is beyond the "
    "grace period of all its windows, even if one of them is still open.",
    "order of records": "Running totals may count the records of different input partitions in "
    "another order than that of writing.",
    "repeated hour": "A historical local time that the clocks have shown twice is dead-lettered.",
    "local time without a zone": "It may be dead-lettered if the error names `time_zone`.",
}
"""All differences from the oracles that the judge accepts."""


@dataclass
class Committed:
    """What a run has committed so far.

    Attributes:
        results: The key and value of each result.
        first_result_s: For each key, the time at which its first result committed.
        entries: For each table, the partition, key and value of each changelog record.
        rows: For each sink, the rows in the order in which they were applied.
        dead_letters: The ids of the dead-lettered records.
        refusals: The messages of the `ConfigError` with which workers have stopped.
        refused_partitions: The partition numbers that workers owned when they stopped with
            ``partitioners_differ``.
    """

    results: list = field(default_factory=list)
    first_result_s: dict = field(default_factory=dict)
    entries: dict = field(default_factory=dict)
    rows: dict = field(default_factory=dict)
    dead_letters: list = field(default_factory=list)
    refusals: list = field(default_factory=list)
    refused_partitions: set = field(default_factory=set)

    @property
    def size(self):
        parts = self.results, self.dead_letters, *self.entries.values(), *self.rows.values()
        return sum(map(len, parts))

    def add(self, record, now_s):
        if record.topic == RESULTS:
            key = record.key.decode()
            self.results.append([key, json.loads(record.value)])
            self.first_result_s.setdefault(key, now_s)
        elif record.topic.endswith("-changelog"):
            table = record.topic.removeprefix("shop-").removesuffix("-changelog")
            entry = record.partition, _decode(record.key), _decode(record.value)
            self.entries.setdefault(table, []).append(entry)
        elif record.topic.endswith("-dead-letter"):
            value = _decode(record.value)
            self.dead_letters.append(value["id"] if isinstance(value, dict) else value)


@dataclass
class Verdict:
    """Pairs of a kind and a detail: what is ``wrong``, and what is ``missing`` but may yet come."""

    wrong: list = field(default_factory=list)
    missing: list = field(default_factory=list)
    exceptions: set = field(default_factory=set)
    refused_for: str | None = None

    @property
    def problems(self):
        return self.wrong or ([] if self.refused_for else self.missing)

    def allow(self, exception):
        assert exception in EXCEPTIONS
        self.exceptions.add(exception)

    def judge_refusals(self, mistakes, refusals):
        for message in refusals:
            causes = [cause for cause in mistakes if any(e in message for e in mistakes[cause])]
            if causes:
                self.refused_for = self.refused_for or " or ".join(causes)
            else:
                kind = "refusal names no mistake" if mistakes else "right program refused"
                self.wrong.append((kind, message))


class Judge:
    """Judges the runs of a program on an input that begins at the time ``start_s``."""

    def __init__(self, program, records, start_s=0.0):
        self._program = program
        self._records = records
        self._start_s = start_s
        self._expected = {}

    def judge(self, committed):
        verdict = Verdict()
        verdict.judge_refusals(self._program.mistakes, committed.refusals)
        expected = self._expect(self._find_left_out(committed, verdict))
        if self._program.conditionally_assigned:
            verdict.allow("conditional assignment")
        _compare_results(expected, committed, verdict, self._start_s)
        self._judge_order(committed, verdict)
        for table in expected.entries:
            _compare_entries(table, expected, committed, verdict)
        for sink in expected.rows:
            is_split = any(sink in each for each in self._program.mistakes.values())
            _compare_rows(sink, expected, committed, verdict, is_split=is_split)
        return verdict

    def _judge_order(self, committed, verdict):
        """Check the order of the step without state. That of the others shows in their values."""
        keyless = {each.id for each in self._records if each.key is None}
        newest = {}
        for key, (feature, number, *_) in committed.results:
            if feature != "forward" or number in keyless:
                continue
            if number > newest.get(key, 0):
                newest[key] = number
            elif self._program.has_one_partition_per_customer:
                verdict.wrong.append(("reordered results", f"{key}: {number} after {newest[key]}"))
            else:
                verdict.allow("order of results")

    def _expect(self, left_out):
        if left_out not in self._expected:
            self._expected[left_out] = run_on_dictionaries(
                self._program.write_source(),
                [each for each in self._records if each.id not in left_out],
                self._start_s,
                self._program.conditionally_assigned,
            )
        return self._expected[left_out]

    def _find_left_out(self, committed, verdict):
        """Return the ids of the records that an exception allows to have no effect."""
        keyless = {each.id for each in self._records if each.key is None}
        left_out = keyless - {value[1] for _, value in committed.results}
        if left_out:
            verdict.allow("record without a key")
        if failing := {each.id for each in self._records if each.is_failing}:
            verdict.allow("failing record")
            left_out |= failing
        if awaited := left_out.difference(committed.dead_letters):
            verdict.missing.append(("missing dead letter", f"the records {sorted(awaited)}"))
        if others := [each for each in committed.dead_letters if each not in left_out]:
            verdict.wrong.append(("dead letter", f"the records {others}"))
        if verdict.refused_for and self._program.writes_other_keys:
            verdict.allow("refused write")
            done = {value[1] for _, value in committed.results if value[0] == "transfer"}
            orders = {each.id for each in self._records if each.topic in {"orders", "returns"}}
            left_out |= orders - done
        if refused := self._find_refused_records(committed):
            verdict.allow("refused write")
            left_out |= refused
        return frozenset(left_out)

    def _find_refused_records(self, committed):
        """Return the ids of the orders that wait in a partition that ``partitioners_differ`` stops.

        An order counts only if its own partition has processed no later order of its topic or
        customer, and another partition has processed a later order of its customer.
        """
        if PARTITIONERS_DIFFER not in self._program.mistakes:
            return set()
        done = {value[1] for _, value in committed.results}
        orders = [self._place(e) for e in self._records if e.topic in {"orders", "returns"}]
        refused = set()
        for order in orders:
            if order.id in done or order.partition not in committed.refused_partitions:
                continue
            later = [each for each in orders if each.id in done and each.at_s > order.at_s]
            is_skipped = any(
                each.topic == order.topic or each.key == order.key
                for each in later
                if each.partition == order.partition
            )
            if not is_skipped and any(each.key == order.key for each in later):
                refused.add(order.id)
        return refused

    def _place(self, order):
        """Return an order with the key and the partition with which it reaches the steps."""
        if order.topic != "orders" or self._program.route == "direct":
            return order
        key = str(order.value["customer"])
        partition = partition_for(key.encode(), self._program.partitions)
        return order._replace(key=key, partition=partition)


def _compare_results(expected, committed, verdict, start_s):
    awaited = {}
    for key, value in expected.results:
        awaited.setdefault((key, *value[:2]), []).append(value)
    for key, value in committed.results:
        candidates = awaited.get((key, *value[:2]), [])
        started_s = committed.first_result_s.get(key, start_s) - start_s
        for candidate in candidates:
            if len(candidate) == len(value) and all(
                _is_allowed(*pair, started_s, verdict)
                for pair in zip(candidate, value, strict=True)
            ):
                candidates.remove(candidate)
                break
        else:
            right = [[e.value if isinstance(e, Lookup) else e for e in c] for c in candidates]
            verdict.wrong.append((f"wrong result of {value[0]}", f"{key}: {value}, not {right}"))
    verdict.missing += [
        (f"missing result of {name[1]}", f"{name[0]}: {name[2]}")
        for name, values in awaited.items()
        if values
    ]


def _is_allowed(right, found, started_s, verdict):
    """Compare a part of a result. A first start is over when the key has a result."""
    if not isinstance(right, Lookup):
        return _to_json(right) == _to_json(found)
    if found == right.value:
        return True
    if right.is_global and found in [each.value for each in right.later]:
        verdict.allow("latest value")
        return True
    oldest = right.later[0] if right.later and right.value is None else None
    if oldest and found == oldest.value and oldest.at_s <= started_s:
        verdict.allow("oldest value")
        return True
    return False


def _compare_entries(table, expected, committed, verdict):
    """Each stored value must be one that the dictionary had. No entry equals the default."""
    default = expected.defaults.get(table)

    def show(value):
        return _to_json(default if value is None else value)

    right = {_show_key(key): [*map(show, each)] for key, each in expected.entries[table].items()}
    last = {}
    for _, key, value in committed.entries.get(table, ()):
        found = last[_show_key(key)] = show(value)
        if found not in right.get(_show_key(key), [show(None)]):
            verdict.wrong.append((f"wrong entry of {table}", f"{key}: {found}"))
    for key, values in right.items():
        if (found := last.get(key, show(None))) != values[-1]:
            verdict.missing.append((f"stale entry of {table}", f"{key}: {found}, not {values[-1]}"))
        elif key not in last:
            verdict.allow("default not stored")


def _compare_rows(sink, expected, committed, verdict, *, is_split):
    """A key's rows must be applied in order, and end with the last.

    With ``is_split``, the program has a mistake by which two partitions can write one row.
    """
    column = expected.row_keys[sink]
    for key in {*expected.rows[sink], *(row[column] for row in committed.rows.get(sink, ()))}:
        right = expected.rows[sink].get(key, [])
        found = [row for row in committed.rows.get(sink, ()) if row[column] == key]
        detail = f"{key}: {[e['id'] for e in found]}, not {[e['id'] for e in right]}"
        if any(row not in right for row in found):
            verdict.wrong.append((f"wrong row of {sink}", detail))
        elif found != [row for row in right if row in found]:
            if is_split and committed.refusals:
                verdict.allow("rows before a refusal")
            else:
                problems = verdict.missing if is_split else verdict.wrong
                problems.append((f"reordered rows of {sink}", detail))
        elif found[-1:] != right[-1:]:
            verdict.missing.append((f"missing row of {sink}", detail))
        elif found != right:
            verdict.allow("skipped row")


def _decode(data):
    try:
        return data and json.loads(data)
    except ValueError:
        return data.decode(errors="replace")


def _show_key(key):
    """Return the same text for equal numbers, which a changelog may have as strings."""
    try:
        return repr(float(key))
    except TypeError, ValueError:
        return _to_json(key)


def _to_json(value):
    def convert(each):
        return each.value if isinstance(each, enum.Enum) else dataclasses.asdict(each)

    return json.dumps(value, sort_keys=True, default=convert)
