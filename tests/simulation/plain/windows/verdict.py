"""Accounts for every record of a program with windows: it is counted, late, or a dropped copy."""

from __future__ import annotations

from collections import Counter
from datetime import datetime
from zoneinfo import ZoneInfo

from simulation.plain.verdict import Verdict
from simulation.plain.windows import oracle
from simulation.plain.windows.lateness import Lateness
from simulation.plain.windows.program import IDS, JOIN, JOIN_GRACE_MS, JOINED
from simulation.plain.windows.tables import TableJudge


class Judge:
    """Judges the runs of a program on an input."""

    def __init__(self, program, records):
        self._program = program
        self._records = {each.serial: each for each in records}
        self._lateness = Lateness(program, records)

    def judge(self, committed):
        verdict = Verdict()
        verdict.judge_refusals(self._program.mistakes, committed.refusals)
        failed = self._find_failed(committed, verdict)
        late = self._index_late(committed, verdict)
        remaining = {n: each for n, each in self._records.items() if n not in failed}
        metered = {n: each for n, each in remaining.items() if each.topic not in JOINED}
        self._judge_tables(metered, late, committed, verdict)
        if self._program.join:
            joined = [each for each in remaining.values() if each.topic in JOINED]
            self._judge_join(joined, late, committed, verdict)
        verdict.wrong += [("stray late record", str(each)) for each in late.values()]
        return verdict

    def _find_failed(self, committed, verdict):
        """Return the serial numbers of the dead-lettered records."""
        failed = set()
        for serial, error in committed.dead_letters:
            if serial in failed:
                verdict.wrong.append(("second dead letter", f"record {serial}"))
            elif self._program.mistakes and "time_zone" in error:
                verdict.allow("local time without a zone")
            elif self._is_ambiguous(self._records[serial]):
                verdict.allow("repeated hour")
            else:
                verdict.wrong.append(("dead letter", f"record {serial}: {error}"))
            failed.add(serial)
        return failed

    def _is_ambiguous(self, record):
        if self._program.time_form != "local":
            return False
        zone = ZoneInfo(self._program.zone)
        local = datetime.fromisoformat(record.value["at"]).replace(tzinfo=zone)
        return local.utcoffset() != local.replace(fold=1).utcoffset()

    def _index_late(self, committed, verdict):
        """Return the late records by table and serial number. Each is removed once explained."""
        index = {}
        for late in committed.late:
            record = isinstance(late.value, dict) and self._records.get(late.value.get("serial"))
            if not record:
                verdict.wrong.append(("stray late record", str(late)))
            elif late.value != record.value or late.key != self._find_key(record, late.table):
                verdict.wrong.append(("changed late record", str(late)))
            elif index.setdefault((late.table, record.serial), late) is not late:
                verdict.wrong.append(("second late record", str(late)))
        return index

    def _find_key(self, record, table):
        """Return the key that a record has when it reaches a table."""
        is_before_group_by = table == IDS and self._program.route == "stream.group_by"
        return record.key if is_before_group_by else record.customer

    def _find_unchecked(self, records, late, verdict):
        """Return the serial numbers of the records that ``deduplicate()`` has found late."""
        unchecked = [serial for serial in records if late.pop((IDS, serial), None)]
        for serial in unchecked:
            if self._lateness.may_be_unchecked(records[serial]):
                verdict.allow("unchecked record")
            else:
                verdict.wrong.append((f"late within the grace period of {IDS}", f"record {serial}"))
        return unchecked

    def _judge_tables(self, records, late, committed, verdict):
        tables = {
            each.name: TableJudge(each, self._program, self._lateness, committed, verdict)
            for each in self._program.tables
        }
        unprocessed = {serial: name for (name, serial), e in late.items() if e.is_unprocessed}
        unchecked = self._find_unchecked(records, late, verdict)
        processed = []
        for serial, totals in committed.seen:
            if serial not in records or serial in {*unchecked, *unprocessed, *processed}:
                verdict.wrong.append(("record processed twice", f"record {serial}"))
                continue
            record = records[serial]
            counted = [
                table.count(record, late.pop((name, serial), None), totals)
                for name, table in tables.items()
            ]
            self._check_against_earlier(record, processed, any(counted), verdict)
            processed.append(serial)
        for serial, name in unprocessed.items():
            if name in tables and serial in records:
                tables[name].leave_out(records[serial], late.pop((name, serial)))
                processed.append(serial)
        ids = {records[each].value["id"] for each in [*processed, *unchecked]}
        if awaited := [n for n, each in records.items() if each.value["id"] not in ids]:
            verdict.missing.append(("missing record", f"the records {awaited}"))
        for table in tables.values():
            table.check_windows()

    def _check_against_earlier(self, record, processed, is_counted, verdict):
        """The order of processing is the run's choice, but only between input partitions."""
        for earlier in map(self._records.get, processed):
            detail = f"record {record.serial} after {earlier.serial}"
            if earlier.value["id"] == record.value["id"]:
                if is_counted:
                    verdict.wrong.append(("copy counted", detail))
                else:
                    verdict.allow("late copy")
            if earlier.customer != record.customer or earlier.serial < record.serial:
                continue
            if (earlier.topic, earlier.partition) == (record.topic, record.partition):
                verdict.wrong.append(("reordered records", detail))
            else:
                verdict.allow("order of records")

    def _judge_join(self, records, late, committed, verdict):
        on_time = []
        for record in records:
            if not late.pop((JOIN, record.serial), None):
                on_time.append(record)
            elif record.time_ms + JOIN_GRACE_MS < self._lateness.find_latest_time(record):
                verdict.allow("late record")
            else:
                kind = f"late within the grace period of {JOIN}"
                verdict.wrong.append((kind, f"record {record.serial}"))
        sides = [[each for each in on_time if each.topic == topic] for topic in JOINED]
        pairs = oracle.join(*sides, self._program.join_interval_ms)
        right = {(left.serial, other.serial) for left, other in pairs}
        unmatched = self._list_if_unmatched(*sides)
        matched = {serial for pair in right for serial in pair}
        awaited = {e for e, is_due in unmatched.items() if is_due and matched.isdisjoint(e)}
        found = Counter(committed.pairs)
        uses = Counter(serial for pair in committed.pairs for serial in pair)
        for pair, count in found.items():
            # An unmatched record is right if its partners turn out to be late.
            is_alone = unmatched.get(pair) and uses[pair[0] or pair[1]] == 1
            if count > 1 or not (pair in right or is_alone):
                verdict.wrong.append((f"wrong result of {JOIN}", f"{pair}, {count} times"))
        if missing := (right | awaited) - found.keys():
            verdict.missing.append((f"missing result of {JOIN}", str(sorted(missing, key=str))))

    def _list_if_unmatched(self, lefts, rights):
        """Return the result that each record has without a partner, and whether it gets due."""
        first_ms, last_ms = self._program.join_interval_ms
        ends = {}
        if self._program.join != "inner":
            ends |= {(each.serial, None): each.time_ms + last_ms for each in lefts}
        if self._program.join == "outer":
            ends |= {(None, each.serial): each.time_ms - first_ms for each in rights}
        return {pair: self._lateness.is_awaited(end + JOIN_GRACE_MS) for pair, end in ends.items()}
