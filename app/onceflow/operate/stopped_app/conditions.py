"""The conditions under which an application does not count as stopped."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from onceflow.decisions.commit.offset_metadata_codec import (
    PartitionReleaseState,
)
from onceflow.ids import Incarnation
from onceflow.operate.stopped_app.guards import (
    UNFINISHED_ADVICE,
    parse_marker_or_none,
    strip_offset_guard,
)
from onceflow.operate.stopped_app.state import StoppedAppState

_OPEN_TRANSACTION_ADVICE = (
    "wait for the transaction to time out (30 s by default). If it stays open, it is a hanging "
    "transaction: run 'onceflow txn end-forgotten MODULE:APP'"
)


def find_worker_instances_to_fence(state: StoppedAppState) -> list[Incarnation]:
    """Return the worker instances that still own partitions, and so may still write."""
    markers = [
        parse_marker_or_none(each.metadata)
        for each in (*state.kept.values(), *state.committed.values())
    ]
    return sorted(
        {m.incarnation for m in markers if m and m.released is PartitionReleaseState.HELD}
    )


def find_state_change_blockers(app_id: str, state: StoppedAppState) -> Iterable[str]:
    """Yield the reasons that block any change to an application's state, each with advice."""
    if state.members:
        who = ", ".join(f"{each.client_id}@{each.host}" for each in state.members)
        yield (
            f"active members are in the group {app_id} ({who}): stop all workers. A killed worker "
            "leaves the consumer group after its session timeout (10 s by default)"
        )
    if state.is_pending:
        yield (
            "an open transaction includes offsets of the consumer group, so the committed offsets "
            f"are not known yet: {_OPEN_TRANSACTION_ADVICE}"
        )
    if state.open_on:
        names = ", ".join(f"{each.topic}[{each.number}]" for each in state.open_on)
        yield f"a transaction is open on {names}: {_OPEN_TRANSACTION_ADVICE}"
    if state.in_doubt:
        yield (
            f"transactions of two-phase-commit sinks are in doubt ({len(state.in_doubt)} in total, "
            f"including {', '.join(state.in_doubt[:5])}): start a worker, which resolves them, and "
            "stop it again, or use 'onceflow txn list --app MODULE:APP' and 'onceflow txn resolve "
            "MODULE:APP TRANSACTION OUTCOME'"
        )


def find_guards(state: StoppedAppState) -> set[str]:
    """Return the guards of interrupted commands, also if Kafka has expired the offsets."""
    found = {p: at.metadata for p, at in state.kept.items()}
    found |= {p: at.metadata for p, at in state.committed.items() if at.metadata}
    return {each for each in found.values() if strip_offset_guard(each) != each}


def iter_unfinished_blockers(
    state: StoppedAppState, finishes: Collection[str] = ()
) -> Iterator[str]:
    """Yield a reason for each interrupted command whose guard prefix is not in ``finishes``."""
    guards = find_guards(state)
    for prefix, advice in UNFINISHED_ADVICE.items():
        if prefix not in finishes and any(each.startswith(prefix) for each in guards):
            yield advice
