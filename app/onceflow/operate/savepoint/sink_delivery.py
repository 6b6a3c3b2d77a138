"""Waits until the sinks have all output before a cut, so that a savepoint needs no sink rows."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Final

from onceflow.decisions.commit.offset_metadata_codec import PartitionReleaseState, parse_marker
from onceflow.engine.clients.topic_creation import outbox_topic_name
from onceflow.environment import env
from onceflow.errors import Unreachable
from onceflow.ids import BranchId, Partition
from onceflow.operate.progress_reporting import PrintLine
from onceflow.operate.savepoint.manifest import SavedInput
from onceflow.operate.savepoint.sources import build_other_code_error
from onceflow.operate.upgrade.sink_cleanup import Sink, get_app_sinks, has_undelivered_rows
from onceflow.sinks.gid import Scope
from onceflow.sinks.participant import Participant

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime

_POLL_S: Final = 1.0


async def wait_for_sinks(
    runtime: EngineRuntime,
    inputs: Sequence[SavedInput],
    ends: Mapping[Partition, int],
    timeout_s: float,
    report: PrintLine,
) -> None:
    """Raise `Unreachable` unless each sink gets that output within the timeout and its interval."""
    sinks, branches = get_app_sinks(runtime), _collect_committed_branches(inputs)
    if unknown := sorted(branches.keys() - sinks.keys()):
        raise build_other_code_error(f"this code has no sink {', '.join(unknown)}")
    for name, sink in sorted(sinks.items()):
        policy = None if isinstance(sink, Participant) else sink.batch_policy
        until_s, reported = env.monotonic() + timeout_s + (policy.interval_s if policy else 0), ""
        while problem := await _find_problem(runtime, sink, branches.get(name, set()), ends):
            if env.monotonic() >= until_s:
                raise Unreachable(
                    f"The sink {sink.label or name} may lack output before the cut: {problem}. "
                    "No savepoint was created, because a restore would not emit that output again. "
                    "Check that the sink is up and that a worker runs, and run the command again."
                )
            if problem != reported:
                report(f"waiting for the sink {sink.label or name}: {(reported := problem)}")
            await asyncio.sleep(_POLL_S)


def _collect_committed_branches(inputs: Iterable[SavedInput]) -> dict[str, set[BranchId]]:
    """Return each sink's last branches. A worker prepares none until its previous one has ended."""
    found: dict[str, set[BranchId]] = {}
    for marker in filter(None, [parse_marker(each.marker) for each in inputs]):
        if marker.released is not PartitionReleaseState.RELEASED:
            for name in marker.participants:
                branch = BranchId(marker.incarnation, marker.with_participants)
                found.setdefault(name, set()).add(branch)
    return found


async def _find_problem(
    runtime: EngineRuntime, sink: Sink, branches: set[BranchId], ends: Mapping[Partition, int]
) -> str:
    admin, app_id = runtime.clients.admin, runtime.app.conf.id
    try:
        scope = Scope.of(await admin.fetch_cluster_id(), app_id)
        if isinstance(sink, Participant):
            is_prepared = branches and await asyncio.to_thread(_has_any, sink, scope, branches)
            return "a transaction is prepared, but not committed there" if is_prepared else ""
        name = outbox_topic_name(app_id, sink.name)
        for topic in (await admin.describe_topics([name])).values():
            if await has_undelivered_rows(runtime, sink, scope, app_id, topic, ends):
                return f"{name} has undelivered rows"
    except Unreachable as error:
        return str(error).rstrip(".")
    return ""


def _has_any(sink: Participant, scope: Scope, branches: set[BranchId]) -> bool:
    with closing(sink):
        sink.open(scope)
        return not branches.isdisjoint(sink.branches())
