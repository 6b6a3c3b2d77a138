"""What a user expects of a deployment, computed from the input alone.

Each account has one customer and one region. So under any of these keys, a record's count is its
position among the records of its account, whether the state was kept or rebuilt.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from simulation.deployments.program import COUNTERS, WINDOWS, Part

LOST = "result missing"
"""The only kind of problem that more time can solve."""

Problems = Iterator[tuple[str, str]]


class Payment(NamedTuple):
    id: int
    account: str
    customer: str
    region: str
    cents: int
    at_s: float


@dataclass
class Observation:
    """The input and all that the application has committed.

    Attributes:
        handled: A ``[topic, id, code]`` for each time that the code has handled a shared record.
        results: The output of each part.
        rows: The ids in the database of each part.
        settled: The number of payments that were sent well before the deployment.
        deployed: The number of payments that were sent before the deployment ended.
        due: The number of payments whose results must be complete.
    """

    payments: list[Payment]
    handled: list[list]
    results: dict[str, list[dict]]
    rows: dict[str, list[int]]
    settled: int
    deployed: int
    due: int

    def find_handled(self, code: str, topic: str = "payments") -> set[int]:
        return {number for *where, number, by in self.handled if (where, by) == ([topic], code)}


def find_problems(old: list[Part], new: list[Part], seen: Observation) -> Problems:
    numbers = [number for topic, number, _ in seen.handled if topic == "payments"]
    yield from _check_once("payments", numbers, range(seen.due))
    if late := [each for each in seen.find_handled("old") if each >= seen.deployed]:
        yield "old code still runs", f"it has handled {late}"
    for before, after in zip(old, new, strict=True):
        if before.state in WINDOWS:
            yield from _check_windows(before, after, seen)
        else:
            yield from _check_records(before, after, seen)


def find_problems_after_refusal(old: list[Part], seen: Observation) -> Problems:
    """The old code alone gives all results, as if nobody had tried to deploy."""
    if handled := seen.find_handled("new"):
        yield "refused code has run", f"it has handled {sorted(handled)}"
    parts = [each for each in old if each.is_present]
    yield from find_problems(parts, parts, replace(seen, deployed=len(seen.payments)))


def _check_once(subject: str, found: list[int], wanted) -> Problems:
    if repeated := sorted(each for each, times in Counter(found).items() if times > 1):
        yield "result repeated", f"{subject}: {repeated}"
    if missing := sorted({*wanted}.difference(found)):
        yield LOST, f"{subject}: {missing}"


def _check_records(old: Part, new: Part, seen: Observation) -> Problems:
    results = seen.results[old.name]
    numbers = [each["id"] for each in results]
    yield from _check_once(old.name, numbers, _list_due_records(old, new, seen))
    if old.state == "timers":
        return
    codes = {"old": old, "new": new}
    if wrong := [each for each in results if each["fee"] != codes[each["code"]].fee]:
        yield "wrong result", f"{old.name}: {wrong[0]}"
    stored = [each["id"] for each in results if codes[each["code"]].sink]
    rows = seen.rows[old.name]
    yield from _check_once(f"rows of {old.name}", rows, [e for e in stored if e < seen.due])
    if old.is_selective:
        yield from _check_selected_counts(old, new, seen)
    elif old.state in {*COUNTERS, "indexed"}:
        yield from _check_counts(old.name, "count", results, seen)
        # The manual says that a new object lacks the fields that its class does not declare.
        if not old.is_replaced:
            yield from _check_counts(old.name, "points", results, seen)


def _list_due_records(old: Part, new: Part, seen: Observation) -> set[int]:
    """Return the records that need a result: those that code with this part has accepted."""
    due = {*range(seen.due)}
    if old.is_selective:
        of_new_code = {*range(seen.deployed, 0 if new.is_selective else seen.due)}
        due &= of_new_code.union(each.id for each in seen.payments if _is_read(old, each))
    if old.is_present and new.is_present:
        return due
    if old.source == "own":
        last = max((each["id"] for each in seen.results[old.name]), default=0)
        account = seen.payments[last].account
        earlier = {each.id for each in seen.payments[:last] if each.account == account}
        return due if new.is_present else {*range(seen.settled), *earlier}
    code = "new" if new.is_present else "old"
    if old.state == "join":
        due &= seen.find_handled(code, "receipts")
    return due & seen.find_handled(code)


def _check_counts(name: str, field: str, results: list[dict], seen: Observation) -> Problems:
    """Check a counter. One that only one code has counts that code's records, unless rebuilt."""
    by_account: dict[str, list[tuple[int, int]]] = {}
    for each in sorted(results, key=lambda each: each["id"]):
        if field in each:
            by_account.setdefault(seen.payments[each["id"]].account, []).append(
                (each["id"], each[field])
            )
    for account, found in by_account.items():
        numbers = [each.id for each in seen.payments if each.account == account]
        of_all = [(number, numbers.index(number) + 1) for number, _ in found]
        of_its_own = [(number, index + 1) for index, (number, _) in enumerate(found)]
        if found not in (of_all, of_its_own):
            yield "state does not continue", f"{name}: (id, {field}) of {account} are {found}"


def _is_read(part: Part, payment: Payment) -> bool:
    return not part.is_selective or int(payment.at_s) % 2 == 0


def _check_selected_counts(old: Part, new: Part, seen: Observation) -> Problems:
    """A count is that of all records that the code which reports it would have selected."""
    for each in seen.results[old.name] if old.state in COUNTERS else ():
        part, account = old if each["code"] == "old" else new, seen.payments[each["id"]].account
        earlier = [e for e in seen.payments[: each["id"] + 1] if e.account == account]
        if each["count"] != sum(_is_read(part, e) for e in earlier):
            yield "state does not continue", f"{old.name}: {each}"


def _check_windows(old: Part, new: Part, seen: Observation) -> Problems:
    """Each window has the sum of all its records, and each record is in its windows."""
    windows, covered = Counter(), []
    for each in seen.results[old.name]:
        if "window" in each:
            spans = [each["window"]]
        else:  # An aggregate reports only the start of a window.
            spans = [(each["start"], each["start"] + part.size_s) for part in (old, new)]
        shifts_s = sorted({old.shift_s, new.shift_s})
        for start, end in [(a - shift_s, b - shift_s) for a, b in spans for shift_s in shifts_s]:
            inside = [e for e in seen.payments if each["key"] in e[1:4] and start <= e.at_s < end]
            if sum(e.cents for e in inside) == each["sum"]:
                windows[each["key"], start, end] += 1
                covered += [e.id for e in inside]
                break
        else:
            yield "partial window", f"{old.name}: {each}"
    if repeated := [each for each, times in windows.items() if times > 1]:
        yield "result repeated", f"{old.name}: {repeated}"
    may_overlap = "hopping" in {old.state, new.state}
    yield from _check_once(old.name, [*{*covered}] if may_overlap else covered, range(seen.due))
