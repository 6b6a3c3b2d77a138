"""Implements ``onceflow txn``, which inspects and resolves two-phase-commit sink transactions.

The data comes from the coordinator's transaction log, from the sinks and from Kafka. It is printed
as tables or as JSON. The JSON field names are a public interface.

A transaction id has the form ``EPOCH@INCARNATION``, for example ``7@cGF5bWVudHM``. The incarnation
identifies one start of a worker process. The epoch is the transaction's number within that process.
A transaction's age is computed from this machine's clock and the worker's clock, so clock skew
distorts the age.

Resolving a transaction manually takes three steps:

1. Read the evidence in Kafka and in the sinks, which shows whether the transaction committed.
2. Commit or roll back the prepared transaction in each sink.
3. Update the transaction log.

If the operator requests an outcome that agrees with the evidence, the command works even while the
coordinator is unreachable. An outcome that contradicts the evidence is called heuristic. It must be
written to the transaction log before any sink is changed.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import Any, cast

from msgspec import structs

from onceflow.cli.console_output import print_message, print_table, print_text
from onceflow.cli.shared_options import now_ms, parse_argument_with_regex
from onceflow.coordinator import messages as register
from onceflow.coordinator.messages import (
    TransactionRow,
    TxnCategory,
    TxnDecision,
    TxnEntry,
    TxnLogChange,
    TxnLogChangeResult,
    TxnState,
)
from onceflow.coordinator.transaction_log_client import CoordinatorClient
from onceflow.decisions.commit.offset_metadata_codec import PartitionReleaseState
from onceflow.engine.runtime.runtime import EngineRuntime, get_runtime
from onceflow.errors import OnceflowError, Unreachable
from onceflow.ids import BranchId, CommitEpoch, Incarnation
from onceflow.limits import COORDINATOR_LEASE_MS
from onceflow.operate.resolve_transaction import (
    EvidenceFencingMode,
    TxnCommitEvidence,
    TxnOutcomeVerdict,
    check_outcome_matches_evidence,
    fetch_committed_epochs,
    gather_commit_evidence,
    resolve_prepared_transaction,
)
from onceflow.sinks.gid import Scope
from onceflow.text_sanitizing import format_one_line
from onceflow_consensus.client import ClientOptions


@asynccontextmanager
async def open_two_phase_sinks(app: Any) -> AsyncGenerator[tuple[EngineRuntime, str]]:
    """Open an application's two-phase-commit sinks and Kafka clients, without consuming records.

    Yield the application's runtime and its scope. The scope is the string that identifies the
    application in the coordinator's transaction log. It is made from the application id and the
    Kafka cluster id.
    """
    runtime = get_runtime(app)
    try:
        await runtime.participants.start()
        yield runtime, Scope.of(await runtime.clients.admin.fetch_cluster_id(), app.conf.id).scope
    finally:
        await runtime.participants.stop()
        await runtime.clients.stop()


NOT_RECORDED = "not_recorded"
"""The state that ``onceflow txn`` shows for a transaction missing from the coordinator's log.

Such a transaction is prepared in a sink, but the coordinator never logged it.
"""


def parse_transaction_id(text: str) -> BranchId:
    """Parse a transaction id as ``onceflow txn list`` shows it, such as ``7@cGF5bWVudHM``.

    The form is ``EPOCH@INCARNATION``: the transaction's number, and the id of the worker instance
    that began it.
    """
    what = "transaction id (EPOCH@INCARNATION, as shown by 'onceflow txn list')"
    number, incarnation = parse_argument_with_regex(text, "([0-9]+)@(.+)", what)
    return BranchId(Incarnation(incarnation), CommitEpoch(int(number)))


def format_transaction_id(branch: BranchId) -> str:
    return f"{branch.commit_epoch}@{branch.incarnation}"


def summarize_transaction(
    row: TransactionRow, now_unix_ms: int, prepared: list[str] | None, *, is_proven: bool | None
) -> dict[str, Any]:
    """Return the JSON summary of a transaction, for ``txn list``.

    Args:
        row: the transaction's entry in the transaction log.
        now_unix_ms: the current time, from which the transaction's age is computed.
        prepared: the sinks in which the transaction is still prepared, or None if the sinks were
            not queried.
        is_proven: whether Kafka's committed offsets show that the transaction committed, or None if
            Kafka was not queried.
    """
    recorded, begun_ms = row.transaction, row.transaction.begun_unix_ms
    return {
        "id": format_transaction_id(_get_transaction_id(row)),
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
            structs.asdict(heuristic) | {"finding": heuristic.finding.name.lower()}
            for heuristic in recorded.heuristics
        ],
        "prepared_in": prepared,
        "is_proven": is_proven,
    }


def summarize_unlogged_transaction(
    branch: BranchId, app: str, scope: str, prepared: list[str], *, is_proven: bool
) -> dict[str, Any]:
    """Summarize a transaction that is prepared in sinks but missing from the coordinator's log.

    Args:
        branch: the transaction's id.
        app: the application's name.
        scope: the application's unique id in the coordinator's log.
        prepared: the names of the sinks in which the transaction is prepared.
        is_proven: whether Kafka's committed offsets show that the transaction committed.
    """
    known = TxnEntry(0, *branch, TxnState.PREPARED, participants=prepared)
    row = TransactionRow(scope, app, TxnCategory.OPEN, known)
    return summarize_transaction(row, 0, prepared, is_proven=is_proven) | {"state": NOT_RECORDED}


def _get_transaction_id(row: TransactionRow) -> BranchId:
    recorded = row.transaction
    return BranchId(Incarnation(recorded.incarnation), CommitEpoch(recorded.commit_epoch))


def describe_transaction(row: TransactionRow, now_unix_ms: int) -> dict[str, Any]:
    """Return a JSON document with everything that the transaction log has about a transaction."""
    recorded = row.transaction
    return summarize_transaction(row, now_unix_ms, None, is_proven=None) | {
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


def describe_evidence(evidence: TxnCommitEvidence) -> dict[str, Any]:
    """Convert the evidence about a transaction's outcome to JSON data.

    The evidence is what Kafka and the sinks show about whether the transaction committed.
    """
    return {
        "markers": [
            {
                "topic": partition.topic,
                "partition": partition.number,
                "commit_epoch": marker.commit_epoch,
                "with_participants": marker.with_participants,
                "released": marker.released is not PartitionReleaseState.HELD,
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
            "age": "?" if row["age_s"] is None else f"{row['age_s']:.15g} s",
            "state": row["state"],
            "decision": f"{row['decision']} (proven)" if row["is_proven"] else row["decision"],
            "sinks": ", ".join(row["participants"]),
            "prepared in": ", ".join(row["prepared_in"] or ()),
            "heuristic": ", ".join(heuristic["finding"] for heuristic in row["heuristics"]),
        }
        for row in document["transactions"]
    )


def print_document(document: dict[str, Any]) -> None:
    """Print a JSON document as indented text, one line per field."""
    print_text("\n".join(_format_nested_lines(document)))


def _format_nested_lines(value: dict[str, Any] | list[Any]) -> Iterator[str]:
    """Yield one line per field or item, with nested values indented below it."""
    if isinstance(value, dict):
        for name, each in value.items():
            if isinstance(each, dict | list):
                yield f"{name}:"
                yield from (f"  {line}" for line in _format_nested_lines(cast("list[Any]", each)))
            else:
                # Indent continuation lines, so that they do not look like fields.
                yield from f"{name}: {each}".replace("\n", "\n  ").split("\n")
        return
    for each in value:
        if not isinstance(each, dict):
            yield f"- {format_one_line(each)}"
            continue
        fields = cast("dict[str, Any]", each)
        if any(isinstance(field, list) for field in fields.values()):
            yield "-"
            yield from (f"  {line}" for line in _format_nested_lines(fields))
        else:
            joined = ", ".join(f"{name} {field}" for name, field in fields.items())
            yield f"- {format_one_line(joined)}"


async def fetch_transaction_list(
    options: ClientOptions, app: Any, categories: Sequence[TxnCategory]
) -> dict[str, Any]:
    """Fetch the sink transactions from the coordinator, and return the JSON of ``txn list``.

    If ``app`` is given, list that application's transactions. The list then also includes
    transactions that are prepared in its sinks but unknown to the coordinator. Kafka is
    queried to find out which of the transactions have committed.
    """
    async with CoordinatorClient(options) as client:
        contradictions, total = await client.fetch_alarms()
        if app is None:
            rows = await _fetch_logged_transactions(client, "", categories)
            transactions = [
                summarize_transaction(row, now_ms(), None, is_proven=None) for row in rows
            ]
        else:
            transactions = await _fetch_app_transactions(client, app, categories)
    transactions.sort(key=_transaction_sort_key)
    return {
        "transactions": transactions,
        "alarms": total,
        # Reports that contradicted a recorded decision.
        "last_alarms": [
            {
                "id": f"{contradiction.commit_epoch}@{contradiction.incarnation}",
                "app": contradiction.app,
                "recorded": contradiction.recorded.name.lower(),
                "refused": contradiction.refused.name.lower(),
                "by": contradiction.by,
                "told_unix_ms": contradiction.told_unix_ms,
            }
            for contradiction in contradictions[-10:]
        ],
    }


async def _fetch_logged_transactions(
    client: CoordinatorClient, scope: str, categories: Sequence[TxnCategory]
) -> list[TransactionRow]:
    return [row for category in categories for row in await client.transactions(scope, category)]


async def _fetch_app_transactions(
    client: CoordinatorClient, app: Any, categories: Sequence[TxnCategory]
) -> list[dict[str, Any]]:
    """Return JSON summaries of an application's two-phase-commit transactions.

    The result combines the transactions in the coordinator's log with the transactions that are
    prepared in the sinks.
    """
    async with open_two_phase_sinks(app) as (runtime, scope):
        rows = await _fetch_logged_transactions(client, scope, categories)
        prepared: dict[BranchId, list[str]] = {}
        for name, branch in sorted(await runtime.participants.list_prepared_transactions(None)):
            prepared.setdefault(branch, []).append(name)
        proven = await fetch_committed_epochs(runtime)
    recorded = {_get_transaction_id(row): row for row in rows}
    found: list[dict[str, Any]] = []
    for branch in dict.fromkeys([*recorded, *prepared]):
        is_proven = branch.commit_epoch in proven.get(branch.incarnation, ())
        row, sinks = recorded.get(branch), prepared.get(branch, [])
        if row is None:
            found.append(
                summarize_unlogged_transaction(
                    branch, app.conf.id, scope, sinks, is_proven=is_proven
                )
            )
        else:
            found.append(summarize_transaction(row, now_ms(), sinks, is_proven=is_proven))
    return found


def _transaction_sort_key(document: dict[str, Any]) -> tuple[int, float]:
    return TxnCategory[document["standing"].upper()], -(document["age_s"] or 0.0)


async def fetch_transaction_details(
    options: ClientOptions, app: Any, branch: BranchId
) -> dict[str, Any]:
    """Fetch one transaction from the coordinator, and return the JSON of ``txn show``.

    ``branch`` is the transaction's id. If ``app`` is not None, the result also shows whether the
    transaction committed according to Kafka and the application's sinks.
    """
    evidence = None
    scope = ""
    if app is not None:
        async with open_two_phase_sinks(app) as (runtime, scope):
            evidence = await gather_commit_evidence(runtime, branch, EvidenceFencingMode.READ_ONLY)
    async with CoordinatorClient(options) as client:
        found = await client.fetch_transaction(scope, branch.incarnation, branch.commit_epoch)
    has_evidence = evidence is not None and evidence.verdict is not TxnOutcomeVerdict.NOTHING_LEFT
    return {
        "id": format_transaction_id(branch),
        "is_known": bool(found.rows) or found.is_forgotten or has_evidence,
        "recorded": [describe_transaction(row, now_ms()) for row in found.rows],
        "is_forgotten": found.is_forgotten,
        "evidence": None if evidence is None else describe_evidence(evidence),
    }


_COORDINATOR_TIMEOUT_DIVISOR = 6
"""``txn resolve`` divides its timeout by this number to get the coordinator request timeout.

The command can succeed without the coordinator, so it should not spend all its time waiting for a
response.
"""

_RECORDED_RESULTS = frozenset({TxnLogChangeResult.APPLIED, TxnLogChangeResult.ALREADY})
"""The coordinator's response codes that mean a change is stored in its transaction log.

The change was either applied just now, or had been applied before.
"""

_VERDICT_BY_DECISION = {
    TxnDecision.COMMIT: TxnOutcomeVerdict.COMMIT,
    TxnDecision.ABORT: TxnOutcomeVerdict.ABORT,
}


@dataclass(frozen=True, slots=True)
class ManualTxnResolution:
    """An operator's request to commit or abort an in-doubt sink transaction.

    Fields:
        is_forced: whether to apply the requested outcome even if Kafka or the sinks show that it is
            wrong.
        by: the operator's name and host, which are recorded in the transaction log.
    """

    branch: BranchId
    wish: TxnOutcomeVerdict
    is_forced: bool
    by: str

    async def run(self, options: ClientOptions, app: Any) -> dict[str, Any]:
        """Commit or abort the transaction in the sinks, and return the result as JSON data.

        The result includes the evidence: what Kafka and the sinks show about whether the
        transaction committed.

        Raises:
            OnceflowError: the worker that began the transaction is still running, or the evidence
                contradicts the requested outcome. Nothing was changed.
        """
        options = replace(options, timeout_s=options.timeout_s / _COORDINATOR_TIMEOUT_DIVISOR)
        async with (
            CoordinatorClient(options) as client,
            open_two_phase_sinks(app) as (runtime, scope),
        ):
            txn_log = _AppTransactionLog(client, scope, app.conf.id)
            await txn_log.check_worker_is_dead(self.branch.incarnation)
            evidence = await gather_commit_evidence(runtime, self.branch, EvidenceFencingMode.FENCE)
            is_forced = await self._check_outcome_against_evidence(txn_log, evidence)
            done = await resolve_prepared_transaction(runtime, evidence, self.wish)
            is_recorded = await self._record_outcome(txn_log, evidence, done)
        return {
            "id": format_transaction_id(self.branch),
            "wish": self.wish.value,
            "is_forced": is_forced,
            "done": done,
            "is_recorded": is_recorded,
            "evidence": describe_evidence(evidence),
        }

    async def _check_outcome_against_evidence(
        self, txn_log: _AppTransactionLog, evidence: TxnCommitEvidence
    ) -> bool:
        """Check the operator's choice of commit or abort, and return whether it had to be forced.

        The choice is compared with what Kafka, the sinks and the coordinator's log show. If
        there is no contradiction, return False.

        A contradiction raises an error, unless ``self.is_forced`` is True. In that case, record
        the choice in the coordinator's log as a forced (heuristic) outcome, and return True.
        """
        recorded = await txn_log.fetch_decision(self.branch)
        against = f"the register says {recorded.name.lower()}" if recorded is not None else ""
        if evidence.verdict is TxnOutcomeVerdict.NOTHING_LEFT:
            return False
        contradicts = self.wish is not evidence.verdict or (
            recorded is not None and _VERDICT_BY_DECISION.get(recorded, self.wish) is not self.wish
        )
        if not contradicts:
            return False
        if not self.is_forced:
            check_outcome_matches_evidence(evidence, self.wish)
            raise OnceflowError(
                f"The requested outcome, {self.wish.value}, contradicts the decision in the "
                "coordinator's transaction log. Nothing was done. --force applies it anyway, and "
                "records it permanently as a heuristic outcome. See 'onceflow docs in-doubt'."
            )
        finding = {TxnOutcomeVerdict.COMMIT: register.Finding.FORCED_COMMIT}.get(
            self.wish, register.Finding.FORCED_ABORT
        )
        detail = f"evidence: {evidence.verdict.value} ({'; '.join(evidence.proofs)}) {against}"
        changes: list[TxnLogChange] = [
            register.Heuristic(*self.branch, name, finding, detail.strip(), self.by)
            for name in sorted(evidence.prepared_in) or ["-"]
        ]
        outcomes = await txn_log.submit_log_changes(changes)
        if not _RECORDED_RESULTS.issuperset(outcomes):
            refused = sorted(
                {each.name.lower() for each in outcomes if each not in _RECORDED_RESULTS}
            )
            raise OnceflowError(
                "The coordinator rejected the record of the forced outcome "
                f"({', '.join(refused)}). Nothing was done, because a forced outcome must be "
                "recorded first. The coordinator keeps a limited number of heuristic outcomes; "
                "'onceflow txn list' shows them."
            )
        return True

    async def _record_outcome(
        self, txn_log: _AppTransactionLog, evidence: TxnCommitEvidence, done: dict[str, str]
    ) -> bool:
        """Write the transaction's outcome to the coordinator's log, and return whether that worked.

        ``done`` maps each sink's name to the result of the commit or rollback in that sink.
        """
        changes: list[TxnLogChange] = [
            register.Heuristic(
                *self.branch, name, register.Finding.BRANCH_MISSING, "listed, then gone", self.by
            )
            for name, outcome in done.items()
            if outcome == "missing"
        ]
        if evidence.verdict is TxnOutcomeVerdict.COMMIT:
            changes.append(register.Committed(*self.branch, "", self.by))
        elif evidence.verdict is TxnOutcomeVerdict.ABORT:
            changes.append(register.Aborted(*self.branch, self.by))
        if not evidence.earlier:
            changes.append(register.Ended(*self.branch))
        try:
            outcomes = await txn_log.submit_log_changes(changes)
        except Unreachable as error:
            print_message(
                f"The transaction was resolved, but the coordinator could not record that: {error}"
            )
            return False
        if TxnLogChangeResult.FULL in outcomes:
            print_message(
                "The transaction was resolved, but the coordinator could not record that: its "
                "transaction log is full."
            )
            return False
        return TxnLogChangeResult.CONTRADICTS not in outcomes


@dataclass(frozen=True, slots=True)
class _AppTransactionLog:
    """Reads and writes one application's entries in the coordinator's transaction log.

    Callers must expect the coordinator to be unreachable at times.
    """

    record: CoordinatorClient
    scope: str
    app: str

    async def submit_log_changes(self, changes: list[TxnLogChange]) -> list[TxnLogChangeResult]:
        return await self.record.submit_changes(
            register.TxnLogCommand(self.scope, self.app, now_ms(), changes)
        )

    async def check_worker_is_dead(self, incarnation: str) -> None:
        """Raise an error if the worker that began the transaction is still running.

        A running worker resolves its own transactions. If the coordinator is unreachable, the
        worker is assumed to be dead.
        """
        try:
            # The coordinator's clock advances only with log entries, so append one first.
            await self.submit_log_changes([register.Observed()])
            workers = await self.record.workers(self.scope)
        except Unreachable as error:
            print_message(
                f"The coordinator is unavailable, so only the sinks and Kafka are checked: {error}"
            )
            return
        # That clock also stops while no process hosts the coordinator. So a lease also expires if
        # it is too old by wall clock. If the clocks of machines differ, fencing keeps this safe.
        renewed_after_ms = now_ms() - COORDINATOR_LEASE_MS
        for lease in (row.lease for row in workers.rows):
            if lease.incarnation == incarnation and lease.told_unix_ms > renewed_after_ms:
                raise OnceflowError(
                    f"The worker that began this transaction is still running (process {lease.pid} "
                    f"on {lease.host}), and will resolve it as soon as its sinks respond. Nothing "
                    "was done. Fix the sink, or stop the worker and wait "
                    f"{COORDINATOR_LEASE_MS / 1000:g} s for its lease with the coordinator to "
                    "expire."
                )

    async def fetch_decision(self, branch: BranchId) -> TxnDecision | None:
        """Return the commit or abort decision that the coordinator logged for a transaction.

        Return None if no decision is logged, or if the coordinator is unreachable.
        """
        try:
            found = await self.record.fetch_transaction(self.scope, *branch)
        except Unreachable:
            return None
        decisions = [row.transaction.decision for row in found.rows]
        return next((each for each in decisions if each is not TxnDecision.NONE), None)
