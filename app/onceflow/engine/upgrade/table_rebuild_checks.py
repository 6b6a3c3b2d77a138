"""Checks that a new application version can rebuild its tables by reprocessing the input."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.stores.window_expiry import ExpiryTimeSource
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import fetch_next_timestamps
from onceflow.limits import ADMIN_S_MAX

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.clients.worker_context import WorkerContext
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.engine.topology.dataflow_graph import DataflowGraph


def check_no_wall_timers(
    context: WorkerContext, state_registry: StatefulOperatorRegistry, other: str
) -> None:
    """Reject an upgrade that would rebuild a table that has wall-clock callbacks.

    Rebuilding such a table from the input would run the callbacks for all past records. ``other``
    is the id of the previous application version.

    Raises:
        ConfigError: a table to rebuild has wall-clock timers, or a wall-clock TTL with
            ``on_expire``. The exit code is 2.
    """
    by_wall = [
        each
        for each in context.exclude_read_only_tables(state_registry.list_tables())
        if each.kind.time_source is ExpiryTimeSource.WALL and each.closes_windows()
    ]
    if expiring := [each.name for each in by_wall if each.kind.ttl_ms is not None]:
        raise ConfigError(
            f"Tables with a wall-clock TTL and on_expire ({', '.join(expiring)}) cannot be "
            f"computed from the input: when {context.app.conf.id} replaces {other}, on_expire "
            "would be called for the keys of all past records. No records were processed. Carry "
            "the tables over with upgrade_from=, add new ones with a rolling restart, or use "
            "ttl_clock='event'. See 'onceflow docs state-ttl'."
        )
    if timers := [each.name for each in by_wall]:
        raise ConfigError(
            f"Wall-clock timers ({', '.join(timers)}) cannot be computed from the input: when "
            f"{context.app.conf.id} replaces {other}, they would fire for all past records. No "
            "records were processed. Carry them over with upgrade_from=, add new ones with a "
            "rolling restart, or use event-time timers. See 'onceflow docs blue-green'."
        )


async def check_no_input_before_rescale(
    context: WorkerContext,
    state_registry: StatefulOperatorRegistry,
    graph: DataflowGraph,
    clients: KafkaClients,
    topic_creator: TopicCreator,
    other: str,
) -> None:
    """Check that a new app version will not rebuild tables from input older than a rescale.

    ``other`` is the id of the previous application version. If that version was rescaled, a
    key's old and new records may be in different input partitions. Rebuilding a table from
    both would split the key's state between two partitions.

    Raises:
        ConfigError: an input topic still has records from before a rescale. The exit code is 2.
    """
    rescale = await OffsetBackup(other, clients, topic_creator).read_rescale_state()
    if rescale is None:
        return
    tables = [
        each
        for each in context.exclude_read_only_tables(state_registry.list_tables())
        if not each.is_global
    ]
    feeding = context.topology.partition_counts.keys() & frozenset().union(
        *map(graph.get_topics_that_update_table, tables)
    )
    rescaled = {**rescale.earlier, **rescale.topics}
    old = [
        Partition(name, n)
        for name in rescaled.keys() & feeding
        for n in range(rescaled[name].before)
    ]
    starts = await clients.admin.fetch_start_offsets(old)
    first = await asyncio.to_thread(fetch_next_timestamps, clients.config, starts, ADMIN_S_MAX)
    if moved := {at.topic for at, ms in first.items() if ms is not None and ms < rescale.since_ms}:
        carry = "Carry the tables over with upgrade_from="
        if context.original_app_id:
            carry = "Restore a savepoint with 'onceflow savepoint restore --into'"
        raise ConfigError(
            f"{other} was rescaled, and records from before the rescale remain in "
            f"{', '.join(sorted(moved))}. {context.app.conf.id} would find the records of one key "
            "in two partitions, so its state would be wrong. No records were processed. "
            f"{carry}, or repartition the input: let the agents read "
            "app.group_by(topic, key, name=..., partitions=...). See 'onceflow docs rescaling'."
        )
