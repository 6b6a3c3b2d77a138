"""Checks a run of `key_order` against the promises of the manual's page key-order.md.

The topic ``out`` has one partition, so it lists the records in the order in which they took effect.
A sequential program that processes them in that order must read and write the same values.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import pairwise
from math import inf

from onceflow.engine.failures import dead_letters
from onceflow.simulation.faults import FaultKind
from onceflow.simulation.kafka import CommittedTransaction, StoredRecord
from onceflow.simulation.simulation import Simulation
from onceflow.sinks.sql_outbox import decode_outbox_message
from simulation.workers.key_order_design import FIRST, RETRIES, Design, Ticket
from simulation.workers.key_order_program import APP_ID, Call, Service

Job = tuple[str, Ticket]
"""An agent, and a record that it has to process."""

CONFLICTS_MAX = 2
_FENCING = FaultKind.PAUSE, FaultKind.UNKNOWN_COMMIT, FaultKind.UNKNOWN_ABORT
"""The faults after which a living process can have lost its partitions."""
_EXITS = FaultKind.KILL, FaultKind.LOST_DISK, FaultKind.STOP


def describe(jobs: list[Job]) -> str:
    return " ".join(f"{agent}:{ticket.number}" for agent, ticket in jobs)


def read_table(simulation: Simulation, name: str, app_id: str = APP_ID) -> dict:
    """Return the committed values of a table, by partition and encoded key."""
    records = simulation.kafka.records(f"{app_id}-{name}-changelog")
    latest = {(each.partition, each.key): each.value for each in records}
    return {key: value for key, value in latest.items() if value is not None}


def is_same_key(one: Job, other: Job) -> bool:
    return one[0] == other[0] and one[1].entry == other[1].entry


class Oracle:
    """Checks the effects of each commit, and knows which are still missing."""

    def __init__(self, simulation: Simulation, design: Design, rows: list) -> None:
        self.simulation, self.design, self.rows = simulation, design, rows
        self.report, topics = simulation.report_problem, design.topics
        self.jobs = [
            (a, each) for each in design.tickets for a in topics if topics[a] == each.topic
        ]
        self.committed_s: dict[Job, float] = {}
        self.tables: dict[str, dict] = {"history": {}, "totals": {}}
        self.answered: list[int] = []
        self.rejected_rows: list[int] = []

    @property
    def unfinished(self) -> list[Job]:
        return [each for each in self.jobs if each not in self.committed_s]

    def read(self, topic: str) -> list:
        return [json.loads(each.value) for each in self.simulation.kafka.records(topic)]

    def is_rejected(self, job: Job) -> bool:
        return job[0] == FIRST and job[1].trouble == "rejected" and self.design.has("two_phase")

    def must_fail(self, job: Job) -> bool:
        return self.is_rejected(job) or (job[0] == FIRST and job[1].trouble in ("fails", "hangs"))

    def add_commit(self, transaction: CommittedTransaction) -> None:
        for record in transaction.records:
            if record.topic == f"{APP_ID}-dead-letter":
                self.add_dead_letter(record)
            elif record.topic == "late":
                self.report("late record", f"the window missed the answer {record.value}")
        for record in transaction.records:
            if record.topic == "out":
                agent, number, seen = json.loads(record.value)
                self.add_result((agent, self.design.tickets[number]), seen)
        for name, expected in self.tables.items():
            found = {k: json.loads(v) for k, v in read_table(self.simulation, name).items()}
            if found != expected:
                self.report("wrong table", f"{name} is {found}, expected {expected}")
        if self.design.has("topic sink"):
            self.check_once("yields", [each["number"] for each in self.read("yields")])
        if self.design.has("window", "closing window"):
            self.check_once("answers", self.read("answers"))

    def check_once(self, name: str, numbers: list[int]) -> None:
        if sorted(numbers) != sorted(self.answered):
            self.report(f"wrong {name}", f"{numbers}, but the results are {self.answered}")

    def finish(self, job: Job, *, has_failed: bool) -> None:
        if job in self.committed_s:
            self.report("applied twice", describe([job]))
        if has_failed != self.must_fail(job):
            self.report("wrong dead letter" if has_failed else "effect of a failure", str(job))
        self.committed_s[job] = self.simulation.scheduler.now

    def add_dead_letter(self, record: StoredRecord) -> None:
        headers = dict(record.headers)
        if dead_letters.SINK in headers:
            self.rejected_rows += [e.rows[0][0] for e in decode_outbox_message(record.value)]
            return
        self.finish((FIRST, Ticket(*json.loads(record.value))), has_failed=True)
        if headers[dead_letters.TOPIC].decode() != f"{APP_ID}-{FIRST}-pending-repartition":
            self.report("wrong dead letter", str(headers))

    def add_result(self, job: Job, seen: dict) -> None:
        agent, ticket = job
        self.finish(job, has_failed=False)
        self.answered += [ticket.number] * (agent == FIRST)
        if earlier := [e for e in self.unfinished if is_same_key(e, job) and e[1] < ticket]:
            self.report("key order", f"{describe([job])} overtook {describe(earlier)}")
        if ticket.key and seen.get("price", inf) < ticket.number:
            self.report("stale followed table", f"{describe([job])} saw {seen}")
        seen.pop("price", None)
        if seen != (expected := self.apply(job)):
            self.report("not serializable", f"{describe([job])} saw {seen}, expected {expected}")

    def apply(self, job: Job) -> dict:
        """Process a record as a sequential program would, and return what that has read."""
        (history, totals), ticket = self.tables.values(), job[1]
        entry, label = ((ticket.partition, f'"{e}"'.encode()) for e in (ticket.entry, ticket.label))
        seen = {"history": history.pop(entry, []), "written": None}
        if not ticket.deletes:
            seen["written"] = history[entry] = [*seen["history"], describe([job])]
        if self.design.has("totals after", "totals across"):
            seen["totals"] = totals.get(label, 0)
            totals[label] = seen["totals"] + 1
        return seen

    def list_delayed(self) -> list[Job]:
        """Return the unfinished records that have no documented reason to wait for a slow call."""
        [slow] = [each for each in self.jobs if each[0] == FIRST and each[1].trouble == "slow"]
        nearby = [each for each in self.jobs if each[1].partition == slow[1].partition]
        later = [each for each in nearby if each[0] == FIRST and each[1] >= slow[1]]
        blocked = [slow, *filter(self.is_rejected, later)]
        excused = [e for e in later if any(is_same_key(e, b) and e[1] >= b[1] for b in blocked)]
        if self.design.has("small limits"):
            excused = later
        if self.simulation.scheduler.paths["log.calls_conflict"]:
            excused = nearby
        return [each for each in self.unfinished if each not in excused]

    def list_missing(self) -> Iterator[str]:
        """Describe what has yet to happen."""
        kafka, design = self.simulation.kafka, self.design
        if self.unfinished:
            yield f"the records {describe(self.unfinished)}"
        rows = len(self.rows) + len({*self.rejected_rows})
        if design.has("two_phase", "outbox") and rows < len(self.answered):
            yield "sink rows"
        pending = [each for each in kafka.topics() if each.endswith("-pending-repartition")]
        for topic in (*design.topics.values(), *pending, "answers"):
            if kafka.lag(APP_ID, [topic]):
                yield f"the offsets of {topic}"
        for agent in design.topics:
            if marks := read_table(self.simulation, f"{agent}-finished"):
                yield f"the deletion of {marks} from {agent}-finished"

    @property
    def has_open_windows(self) -> bool:
        return sum(self.read("closed")) != len(self.answered)

    def check_rows(self) -> None:
        design, numbers = self.design, [each["number"] for each in self.rows]
        # A fault can repeat the dead letter of an outbox (sinks.md).
        rejected = {*self.rejected_rows} if design.faults else self.rejected_rows
        if design.has("two_phase", "outbox"):
            self.check_once("rows", [*numbers, *rejected])
        if any(design.tickets[each].trouble != "rejected" for each in rejected):
            self.report("wrong dead letter", f"the rows {rejected}")
        by_key = sorted(numbers, key=lambda number: design.tickets[number].entry)
        if by_key != sorted(numbers, key=lambda number: (design.tickets[number].entry, number)):
            self.report("key order", f"the rows are {numbers}")


class CallOracle:
    """Checks that each repetition of a call has one of the documented causes."""

    def __init__(self, oracle: Oracle, service: Service) -> None:
        self.oracle, self.service, self.report = oracle, service, oracle.report
        self.design = design = oracle.design
        self.has_rebalances = design.has("two workers", "added worker")
        self.has_aborts = any(map(oracle.is_rejected, oracle.jobs)) or any(
            each.kind not in _EXITS for each in design.faults
        )

    def check(self) -> None:
        by_job = defaultdict(list)
        for call in self.service.calls:
            if self.design.is_ordered(call.agent):
                by_job[call.agent, call.ticket].append(call)
        keys = {(job, each.idempotency_key) for job, calls in by_job.items() for each in calls}
        if not len(keys) == len({key for _, key in keys}) == len(by_job):
            self.report("wrong idempotency keys", str(keys))
        if self.service.running_max > self.design.concurrency:
            self.report("too many calls at a time", str(self.service.running_max))
        for job, calls in by_job.items():
            self.check_job(job, calls)

    def check_job(self, job: Job, calls: list[Call]) -> None:
        design, listed = self.design, ", ".join(map(str, calls))
        if calls[-1].start_s > self.oracle.committed_s[job] and not design.has_fault(*_FENCING):
            self.report("call after the commit", listed)
        causes = Counter(self.find_cause(*pair) for pair in pairwise(calls))
        retries = RETRIES * (design.on_error != "dead_letter")
        peers = [job]
        if design.has("totals after"):  # It can build on the total of a record that conflicts.
            place = job[1].partition, job[1].label
            peers = [
                each for each in self.oracle.jobs if (each[1].partition, each[1].label) == place
            ]
        is_across = design.has("totals across")
        conflicts = CONFLICTS_MAX * any(self.has_rival(e, shares_totals=is_across) for e in peers)
        if design.has("awaiting second") and any(agent != job[0] for agent, _ in peers):
            conflicts = CONFLICTS_MAX  # Its effects wait for that agent, which writes the total.
        rejections = (RETRIES + 1) * sum(map(self.oracle.is_rejected, self.oracle.jobs))
        events = 2 * len(design.faults) + self.has_rebalances + rejections
        # An event can also take the last attempt, whose dead letter was not committed yet.
        limits = {"failure": retries + (retries + 1) * events, "event": events}
        excess = sum(max(0, count - limits.get(cause, 0)) for cause, count in causes.items())
        if excess > conflicts * (1 + events):
            self.report("repeated call", f"{listed}; causes: {dict(causes)}")
        if calls[-1].trouble in ("fails", "hangs") and len(calls) <= retries:
            self.report("too few retries", listed)

    def find_cause(self, call: Call, repetition: Call) -> str:
        design, job = self.design, (call.agent, call.ticket)
        if call.trouble in ("fails", "hangs") or self.oracle.is_rejected(job):
            return "failure"
        if call.process is repetition.process:  # Its partition may have left and returned.
            is_lost = self.has_rebalances and design.has_fault(*_EXITS)
        else:
            is_drained = call.process.exit_code == 0 and call.trouble != "slow"
            is_lost = not is_drained or self.has_rebalances or self.has_aborts
        is_undone = self.has_aborts and self.can_abort_change_reads(call)
        return "event" if is_lost or is_undone or design.has_fault(*_FENCING) else "conflict"

    def can_abort_change_reads(self, call: Call) -> bool:
        job = call.agent, call.ticket
        return self.has_rival(job, shares_totals=self.design.has("totals after")) or any(
            is_same_key(each, job) and each[1] < call.ticket and at_s > call.start_s
            for each, at_s in self.oracle.committed_s.items()
        )

    def has_rival(self, job: Job, *, shares_totals: bool) -> bool:
        """Return whether another agent or key writes an entry that the record reads."""
        return any(
            other.entry == job[1].entry or (shares_totals and other.label == job[1].label)
            for agent, other in self.oracle.jobs
            if other.partition == job[1].partition and not is_same_key((agent, other), job)
        )
