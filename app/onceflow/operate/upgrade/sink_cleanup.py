"""Checks and deletes the bookkeeping that onceflow keeps in sinks for an old app version.

`upgrade finish` uses this module when it removes the version. The old version's code is not
available. So this module opens the sinks of the current code, but under the old version's
application id.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple

from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.clients.topic_creation import outbox_topic_name
from onceflow.engine.delivery.two_phase_participants import collect_sinks
from onceflow.engine.metadata import kinds
from onceflow.errors import ConfigError, Unreachable
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.admin import TopicDescription
from onceflow.limits import ADMIN_S_MAX
from onceflow.sinks.gid import Scope
from onceflow.sinks.lost_rows import build_loss_error, find_target_loss
from onceflow.sinks.outbox import OutboxSink
from onceflow.sinks.participant import Participant

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime

type Sink = Participant | OutboxSink


class UnfinishedSinkWork(NamedTuple):
    """The problems in an old application version's sinks that block its removal.

    Attributes:
        in_doubt: The prepared transactions, each with its sink.
        undelivered: Messages about undelivered outbox rows.
        unchecked: Messages about sinks that this command could not open and check.
    """

    in_doubt: list[str]
    undelivered: list[str]
    unchecked: list[str]


def get_app_sinks(runtime: EngineRuntime) -> dict[str, Sink]:
    """Return the two-phase-commit and outbox sinks of the imported application, by name."""
    participants, _ = collect_sinks(runtime.app, lambda agent: agent.participants)
    outboxes, _ = collect_sinks(runtime.app, lambda agent: agent.outbox_sinks)
    return {**participants, **outboxes}


async def find_unfinished_sink_work(runtime: EngineRuntime, version: str) -> UnfinishedSinkWork:
    """Check a version's sinks for in-doubt transactions and undelivered outbox rows."""
    admin, sinks, findings = (
        runtime.clients.admin,
        get_app_sinks(runtime),
        UnfinishedSinkWork([], [], []),
    )
    scope = Scope.of(await admin.fetch_cluster_id(), version)
    outboxes = await admin.describe_topics(outbox_topic_name(version, name) for name in sinks)
    for name, sink in sinks.items():
        topic = outbox_topic_name(version, name)
        try:
            if isinstance(sink, Participant):
                findings.in_doubt.extend(await asyncio.to_thread(_list_in_doubt, sink, scope))
            elif topic in outboxes:
                problem = await _describe_undelivered_rows(
                    runtime, sink, scope, version, outboxes[topic]
                )
                findings.undelivered.extend(filter(None, [problem]))
        except (ConfigError, Unreachable) as error:
            findings.unchecked.append(
                f"its sink {name} cannot be checked ({error}), so rows that it lacks could be "
                "lost: fix the cause, and run the command again."
            )
    return findings


def _list_in_doubt(sink: Participant, scope: Scope) -> list[str]:
    with closing(sink):
        sink.open(scope)
        return [f"{e.commit_epoch}@{e.incarnation} in {sink.name}" for e in sink.branches()]


async def _describe_undelivered_rows(
    runtime: EngineRuntime, sink: OutboxSink, scope: Scope, version: str, topic: TopicDescription
) -> str:
    if not await has_undelivered_rows(runtime, sink, scope, version, topic):
        return ""
    return (
        f"{topic.name} has rows that were not delivered to {sink.where}: run one of its workers "
        "until they are. If that version writes to another database, run this command with its code"
    )


async def has_undelivered_rows(
    runtime: EngineRuntime,
    sink: OutboxSink,
    scope: Scope,
    version: str,
    topic: TopicDescription,
    ends: Mapping[Partition, int] | None = None,
) -> bool:
    """Return whether a sink lacks any rows of its outbox ``topic``, or any before ``ends``."""
    clients, numbers = runtime.clients, frozenset(range(topic.partition_count))
    name, backup = topic.name, OffsetBackup(version, clients, runtime.topic_creator)
    has_backup = await clients.admin.describe_topics([backup.topic])
    metadata = await backup.read_stable_metadata() if has_backup else backup.store.snapshot
    lows = await clients.admin.fetch_start_offsets(Partition(name, number) for number in numbers)

    def compare_with_progress() -> bool:
        with closing(sink):
            identity = sink.open(scope)
            progress, rejected = sink.progress(), sink.untold(numbers)
            if loss := find_target_loss(sink):  # The outbox has the only copy of the lost rows.
                raise build_loss_error(sink, loss)
        starts = dict(lows)
        for partition, low in lows.items():
            at, checkpoint = (
                progress.get(partition.number),
                metadata.get(kinds.OUTBOX_CHECKPOINT, partition),
            )
            if (
                at is None
                and checkpoint
                and (checkpoint.identity != identity or not checkpoint.has_row)
            ):
                # This database never had the row, and the topic also retains delivered messages.
                at = checkpoint
            if at is not None and is_same_topic(at.topic_id, topic.topic_id):
                starts[partition] = max(low, at.offset)
        behind = {each: at for each, at in starts.items() if ends is None or at < ends[each]}
        return bool(rejected) or _has_unread_records(runtime, behind)

    return await asyncio.to_thread(compare_with_progress)


def _has_unread_records(runtime: EngineRuntime, starts: Mapping[Partition, int]) -> bool:
    clients = runtime.clients
    found = clients.factories.next_timestamps(clients.config, starts, ADMIN_S_MAX)
    return found.keys() != starts.keys() or any(each is not None for each in found.values())


async def delete_bookkeeping(
    runtime: EngineRuntime, version: str, report: Callable[[str], None]
) -> None:
    """Delete onceflow's bookkeeping for one application version from the sinks.

    The bookkeeping consists of rows that mark committed transactions, and of the outbox progress. A
    failure is only reported, because leftover bookkeeping is harmless.
    """
    scope = Scope.of(await runtime.clients.admin.fetch_cluster_id(), version)
    for name, sink in get_app_sinks(runtime).items():
        try:
            is_deleted = await asyncio.to_thread(_delete_sink_bookkeeping, sink, scope)
            cause = "" if is_deleted else "the sink does not implement delete_bookkeeping()."
        except (ConfigError, Unreachable) as error:
            cause = str(error)
        if cause:
            report(
                f"The bookkeeping of {version} in sink {name} remains, under the scope "
                f"{scope.scope}, and can be deleted by hand: {cause}"
            )


def _delete_sink_bookkeeping(sink: Sink, scope: Scope) -> bool:
    with closing(sink):
        sink.open(scope)
        return sink.delete_bookkeeping()
