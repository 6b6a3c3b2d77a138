"""What ``onceflow txn`` does, and its output: tables for people, JSON for machines.

The fields of the JSON are an interface. The data comes from the register, the sinks and Kafka. The
id of a transaction is ``EPOCH@INCARNATION``, for example ``7@cGF5bWVudHM``. An age is the time of
this machine minus the time that the worker reported, so it is wrong if their clocks differ.

A transaction is ended by hand in this order: read the evidence, end the branches, update the
register. If the outcome agrees with the evidence, the register need not be reachable. An outcome
against the evidence is a heuristic one, and must be in the register before any sink is changed.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import Any, cast

from msgspec import structs

from onceflow.cli.option_groups import now_ms, parts_of
from onceflow.cli.printing import print_table, print_text, say
from onceflow.coordinator import messages as register
from onceflow.coordinator.client import CoordinatorClient
from onceflow.coordinator.messages import (
    Change,
    ChangeResult,
    Decision,
    Transaction,
    TransactionRow,
    TxnStanding,
    TxnState,
)
from onceflow.decisions.commit.marker import Handover
from onceflow.engine.runtime.runtime import Runtime, runtime_of
from onceflow.errors import OnceflowError, Unreachable
from onceflow.ids import BranchId, CommitEpoch, Incarnation
from onceflow.limits import COORDINATOR_LEASE_MS
from onceflow.operate.resolve_transaction import (
    Evidence,
    Fencing,
    TxnVerdict,
    committed_epochs,
    end_branch,
    gather_evidence,
    refuse_contradiction,
)
from onceflow.safe_text import on_one_line
from onceflow.sinks.gid import Scope
from onceflow_consensus.client import ClientOptions


@asynccontextmanager
async def sinks_of(app: Any) -> AsyncGenerator[tuple[Runtime, str]]:
    """Open the two-phase sinks and the Kafka clients of an application, without consuming records.

    Yields its engine, and its scope: its id together with that of its Kafka cluster.
    """
    runtime = runtime_of(app)
    # The caller updates the register.
    runtime.ledger.is_required = False
    try:
        await runtime.participants.start()
        yield runtime, Scope.of(await runtime.clients.admin.cluster_id(), app.conf.id).scope
    finally:
        await runtime.participants.stop()
        await runtime.clients.stop()


NOT_RECORDED = "not_recorded"
"""State of a transaction that a sink has prepared, but that is not in the register."""


def read_id(text: str) -> BranchId:
    """Parse ``EPOCH@INCARNATION``."""
    what = "transaction id (EPOCH@INCARNATION, as shown by 'onceflow txn list')"
    number, incarnation = parts_of(text, "([0-9]+)@(.+)", what)
    return BranchId(Incarnation(incarnation), CommitEpoch(int(number)))


def shown_id(branch: BranchId) -> str:
    return f"{branch.commit_epoch}@{branch.incarnation}"


def summary_of(
    row: TransactionRow, now_unix_ms: int, prepared: list[str] | None, *, is_proven: bool | None
) -> dict[str, Any]:
    """Return one transaction as it appears in a list.

    ``prepared`` are sinks that still have a prepared branch; None if they were not asked.
    ``is_proven``: whether a marker in Kafka proves the commit; None if Kafka was not asked.
    """
    recorded, begun_ms = row.transaction, row.transaction.begun_unix_ms
    return {
        "id": shown_id(_branch_of(row)),
        "app": row.app,
        "scope": row.scope,
        "incarnation": recorded.incarnation,
        "commit_epoch": recorded.commit_epoch,
        "standing": row.standing.name.lower(),
        "state": recorded.state.name.lower(),
        "decision": recorded.decision.name.lower(),
        "age_s": round(max(0, now_unix_ms - begun_ms) / 1000, 1) if begun_ms else None,
        "participants": recorded.participants,
        "heuristics": [
            structs.asdict(note) | {"finding": note.finding.name.lower()}
            for note in recorded.heuristics
        ],
        "prepared_in": prepared,
        "is_proven": is_proven,
    }


def unrecorded(
    branch: BranchId, app: str, scope: str, prepared: list[str], *, is_proven: bool
) -> dict[str, Any]:
    """Return a transaction that is prepared in sinks, but not in the register."""
    known = Transaction(0, *branch, TxnState.PREPARED, participants=prepared)
    row = TransactionRow(scope, app, TxnStanding.OPEN, known)
    return summary_of(row, 0, prepared, is_proven=is_proven) | {"state": NOT_RECORDED}


def _branch_of(row: TransactionRow) -> BranchId:
    recorded = row.transaction
    return BranchId(Incarnation(recorded.incarnation), CommitEpoch(recorded.commit_epoch))


def whole(row: TransactionRow, now_unix_ms: int) -> dict[str, Any]:
    """Return everything that the register has of a transaction."""
    recorded = row.transaction
    return summary_of(row, now_unix_ms, None, is_proven=None) | {
        "partitions": [
            {"topic": topic, "partitions": numbers} for topic, numbers in recorded.partitions
        ],
        "branches": [{"participant": name, "gid": gid} for name, gid in recorded.branches],
        "marker": recorded.marker,
        "decided_by": recorded.decided_by,
        "begun_unix_ms": recorded.begun_unix_ms,
        "decided_unix_ms": recorded.decided_unix_ms,
        "log_index": recorded.index,
    }


def evidence_of(evidence: Evidence) -> dict[str, Any]:
    """Return the evidence in Kafka and the sinks, and the verdict that follows from it."""
    return {
        "markers": [
            {
                "topic": partition.topic,
                "partition": partition.number,
                "commit_epoch": marker.commit_epoch,
                "with_participants": marker.with_participants,
                "released": marker.released is not Handover.HELD,
            }
            for partition, marker in sorted(evidence.markers.items(), key=lambda item: item[0])
        ],
        "prepared_in": sorted(evidence.prepared_in),
        "marker_rows": {
            name: None
            if row is None
            else {"commit_epoch": row.commit_epoch, "standing": row.raised.value}
            for name, row in sorted(evidence.rows.items())
        },
        "proofs": evidence.proofs,
        "verdict": evidence.verdict.value,
    }


def print_transactions(document: dict[str, Any]) -> None:
    """Print the transactions of ``txn list`` as a table."""
    print_table(
        {
            "id": row["id"],
            "app": row["app"],
            "age": "?" if row["age_s"] is None else f"{row['age_s']:g} s",
            "state": row["state"],
            "decision": f"{row['decision']} (proven)" if row["is_proven"] else row["decision"],
            "sinks": ", ".join(row["participants"]),
            "prepared in": ", ".join(row["prepared_in"] or ()),
            "heuristic": ", ".join(note["finding"] for note in row["heuristics"]),
        }
        for row in document["transactions"]
    )


def print_document(document: dict[str, Any]) -> None:
    """Print a document, one line per field."""
    print_text("\n".join(_lines_of(document)))


def _lines_of(value: dict[str, Any] | list[Any]) -> Iterator[str]:
    """Yield a line for each field or item; what is inside of one is indented below it."""
    if isinstance(value, dict):
        for name, each in value.items():
            if isinstance(each, dict | list):
                yield f"{name}:"
                yield from (f"  {line}" for line in _lines_of(cast("list[Any]", each)))
            else:
                # Further lines of a text must not look like fields.
                yield from f"{name}: {each}".replace("\n", "\n  ").split("\n")
        return
    for each in value:
        if not isinstance(each, dict):
            yield f"- {on_one_line(each)}"
            continue
        fields = cast("dict[str, Any]", each)
        if any(isinstance(field, list) for field in fields.values()):
            yield "-"
            yield from (f"  {line}" for line in _lines_of(fields))
        else:
            yield f"- {on_one_line(', '.join(f'{name} {field}' for name, field in fields.items()))}"


async def listed(
    options: ClientOptions, app: Any, standings: Sequence[TxnStanding]
) -> dict[str, Any]:
    """Return the JSON document of ``txn list``.

    ``app``: its sinks and Kafka are asked as well; None for the register alone.
    """
    async with CoordinatorClient(options) as record:
        alarms, total = await record.alarms()
        if app is None:
            rows = await _recorded(record, "", standings)
            transactions = [summary_of(row, now_ms(), None, is_proven=None) for row in rows]
        else:
            transactions = await _of_app(record, app, standings)
    transactions.sort(key=_oldest_in_doubt_first)
    return {
        "transactions": transactions,
        "alarms": total,
        # Reports that contradicted a recorded decision.
        "last_alarms": [
            {
                "id": f"{alarm.commit_epoch}@{alarm.incarnation}",
                "app": alarm.app,
                "recorded": alarm.recorded.name.lower(),
                "refused": alarm.refused.name.lower(),
                "by": alarm.by,
                "told_unix_ms": alarm.told_unix_ms,
            }
            for alarm in alarms[-10:]
        ],
    }


async def _recorded(
    record: CoordinatorClient, of: str, standings: Sequence[TxnStanding]
) -> list[TransactionRow]:
    return [row for standing in standings for row in await record.transactions(of, standing)]


async def _of_app(
    record: CoordinatorClient, app: Any, standings: Sequence[TxnStanding]
) -> list[dict[str, Any]]:
    """Return the transactions of an application: those in the register, and others in its sinks."""
    async with sinks_of(app) as (runtime, scope):
        rows = await _recorded(record, scope, standings)
        prepared: dict[BranchId, list[str]] = {}
        for name, branch in sorted(await runtime.participants.branches(None)):
            prepared.setdefault(branch, []).append(name)
        proven = await committed_epochs(runtime)
    recorded = {_branch_of(row): row for row in rows}
    found: list[dict[str, Any]] = []
    for branch in dict.fromkeys([*recorded, *prepared]):
        is_proven = branch.commit_epoch in proven.get(branch.incarnation, ())
        row, sinks = recorded.get(branch), prepared.get(branch, [])
        if row is None:
            found.append(unrecorded(branch, app.conf.id, scope, sinks, is_proven=is_proven))
        else:
            found.append(summary_of(row, now_ms(), sinks, is_proven=is_proven))
    return found


def _oldest_in_doubt_first(document: dict[str, Any]) -> tuple[int, float]:
    return TxnStanding[document["standing"].upper()], -(document["age_s"] or 0.0)


async def shown(options: ClientOptions, app: Any, branch: BranchId) -> dict[str, Any]:
    """Return the JSON document of ``txn show``. The arguments are those of ``listed``."""
    evidence = None
    of = ""
    if app is not None:
        async with sinks_of(app) as (runtime, of):
            evidence = await gather_evidence(runtime, branch, Fencing.LOOK_ONLY)
    async with CoordinatorClient(options) as record:
        found = await record.transaction(of, branch.incarnation, branch.commit_epoch)
    shows = evidence is not None and evidence.verdict is not TxnVerdict.NOTHING_LEFT
    return {
        "id": shown_id(branch),
        "is_known": bool(found.rows) or found.is_forgotten or shows,
        "recorded": [whole(row, now_ms()) for row in found.rows],
        "is_forgotten": found.is_forgotten,
        "evidence": None if evidence is None else evidence_of(evidence),
    }


_RECORD_SHARE = 6
"""Each call to the register gets this fraction (one sixth) of the command's timeout, because the
command can succeed without the register."""

_KNOWN = frozenset({ChangeResult.APPLIED, ChangeResult.ALREADY})
"""Answers that mean that the register has the change."""

_DECIDED = {Decision.COMMIT: TxnVerdict.COMMIT, Decision.ABORT: TxnVerdict.ABORT}


@dataclass(frozen=True, slots=True)
class Resolving:
    """A transaction to end, and the outcome that the operator wants.

    is_forced: act against the evidence as well. by: operator and machine, for the register.
    """

    branch: BranchId
    wish: TxnVerdict
    is_forced: bool
    by: str

    async def run(self, options: ClientOptions, app: Any) -> dict[str, Any]:
        """End the transaction, and return the JSON document with the evidence and the result.

        Raises:
            OnceflowError: the worker lives, or the evidence contradicts. Nothing was done.
        """
        options = replace(options, timeout_s=options.timeout_s / _RECORD_SHARE)
        async with CoordinatorClient(options) as record, sinks_of(app) as (runtime, scope):
            teller = _Teller(record, scope, app.conf.id)
            await teller.refuse_while_alive(self.branch.incarnation)
            evidence = await gather_evidence(runtime, self.branch, Fencing.FENCE)
            is_forced = await self._check(teller, evidence)
            done = await end_branch(runtime, evidence, self.wish)
            is_recorded = await self._record(teller, evidence, done)
        return {
            "id": shown_id(self.branch),
            "wish": self.wish.value,
            "is_forced": is_forced,
            "done": done,
            "is_recorded": is_recorded,
            "evidence": evidence_of(evidence),
        }

    async def _check(self, teller: _Teller, evidence: Evidence) -> bool:
        """Compare the wanted outcome with the evidence. Return whether it is forced against it."""
        recorded = await teller.decision(self.branch)
        against = f"the register says {recorded.name.lower()}" if recorded is not None else ""
        if evidence.verdict is TxnVerdict.NOTHING_LEFT:
            return False
        contradicts = self.wish is not evidence.verdict or (
            recorded is not None and _DECIDED.get(recorded, self.wish) is not self.wish
        )
        if not contradicts:
            return False
        if not self.is_forced:
            refuse_contradiction(evidence, self.wish)
            raise OnceflowError(
                f"The requested outcome, {self.wish.value}, contradicts the decision in the "
                "coordinator's transaction log. Nothing was done. --force applies it anyway, and "
                "records it permanently as a heuristic outcome. See app/docs/in-doubt.md."
            )
        finding = {TxnVerdict.COMMIT: register.Finding.FORCED_COMMIT}.get(
            self.wish, register.Finding.FORCED_ABORT
        )
        detail = f"evidence: {evidence.verdict.value} ({'; '.join(evidence.proofs)}) {against}"
        changes: list[Change] = [
            register.Heuristic(*self.branch, name, finding, detail.strip(), self.by)
            for name in sorted(evidence.prepared_in) or ["-"]
        ]
        outcomes = await teller.tell(changes)
        if not _KNOWN.issuperset(outcomes):
            refused = sorted({each.name.lower() for each in outcomes if each not in _KNOWN})
            raise OnceflowError(
                "The coordinator rejected the record of the forced outcome "
                f"({', '.join(refused)}). Nothing was done, because a forced outcome must be "
                "recorded first. The coordinator keeps a limited number of heuristic outcomes; "
                "'onceflow txn list' shows them."
            )
        return True

    async def _record(self, teller: _Teller, evidence: Evidence, done: dict[str, str]) -> bool:
        """Write the outcome to the register. Return whether the register has it."""
        changes: list[Change] = [
            register.Heuristic(
                *self.branch, name, register.Finding.BRANCH_MISSING, "listed, then gone", self.by
            )
            for name, outcome in done.items()
            if outcome == "missing"
        ]
        if evidence.verdict is TxnVerdict.COMMIT:
            changes.append(register.Committed(*self.branch, "", self.by))
        elif evidence.verdict is TxnVerdict.ABORT:
            changes.append(register.Aborted(*self.branch, self.by))
        if not evidence.earlier:
            changes.append(register.Ended(*self.branch))
        try:
            outcomes = await teller.tell(changes)
        except Unreachable as error:
            say(f"The transaction was resolved, but the coordinator could not record that: {error}")
            return False
        return ChangeResult.CONTRADICTS not in outcomes


@dataclass(frozen=True, slots=True)
class _Teller:
    """The register, for one application. It may be unreachable."""

    record: CoordinatorClient
    scope: str
    app: str

    async def tell(self, changes: list[Change]) -> list[ChangeResult]:
        return await self.record.tell(register.Told(self.scope, self.app, now_ms(), changes))

    async def refuse_while_alive(self, incarnation: str) -> None:
        """Refuse to end a transaction whose worker lives, because it does so by itself.

        A worker counts as dead if the register does not answer.
        """
        try:
            # The register's clock advances only with its log, so add an entry first.
            await self.tell([register.Observed()])
            workers = await self.record.workers(self.scope)
        except Unreachable as error:
            say(f"The coordinator is unavailable, so only the sinks and Kafka are checked: {error}")
            return
        # That clock also stands still while nobody hosts the group. So a lease is over as well if
        # it is too old by wall clock. If the clocks of machines differ, fencing keeps this safe.
        told_after_ms = now_ms() - COORDINATOR_LEASE_MS
        for lease in (row.lease for row in workers.rows):
            if lease.incarnation == incarnation and lease.told_unix_ms > told_after_ms:
                raise OnceflowError(
                    f"The worker that began this transaction is still running (process {lease.pid} "
                    f"on {lease.host}), and will resolve it as soon as its sinks respond. Nothing "
                    "was done. Fix the sink, or stop the worker and wait "
                    f"{COORDINATOR_LEASE_MS / 1000:g} s for its lease with the coordinator to "
                    "expire."
                )

    async def decision(self, branch: BranchId) -> Decision | None:
        """Return the recorded decision; None if there is none or the register does not answer."""
        try:
            found = await self.record.transaction(self.scope, *branch)
        except Unreachable:
            return None
        decisions = [row.transaction.decision for row in found.rows]
        return next((each for each in decisions if each is not Decision.NONE), None)
