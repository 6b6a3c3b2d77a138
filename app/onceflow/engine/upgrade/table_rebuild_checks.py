"""Checks that a new application version can rebuild its tables by reprocessing the input."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from onceflow.decisions.dataflow import AGENT, CALLBACK, Access
from onceflow.engine.metadata import kinds
from onceflow.engine.stores.window_expiry import ExpiryTimeSource
from onceflow.engine.upgrade.rescale_history import InputRescale, find_input_rescales, sample_keys
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import fetch_next_timestamps
from onceflow.kafka.partitioner import partition_for
from onceflow.limits import ADMIN_S_MAX

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.metadata.store import MetadataRecords
    from onceflow.engine.stores.table_base import StoredTable
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.engine.topology.dataflow_graph import DataflowGraph


class InputBeforeRescaleError(ConfigError):
    """Tables would be computed from records that were placed for an earlier partition count."""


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
    tables: Iterable[StoredTable],
    graph: DataflowGraph,
    clients: KafkaClients,
    topic_creator: TopicCreator,
    metadata: MetadataRecords,
) -> None:
    """Check that a new version or a copy will not compute ``tables`` from input before a rescale.

    A key's old and new records may be in different input partitions. Computing a table from
    both would split the key's state between two partitions. ``metadata`` is that of this
    application, and has the offsets that a reset or restore has set.

    Raises:
        InputBeforeRescaleError: such records would be read. The exit code is 2.
    """
    feeds = {
        name
        for each in tables
        if not each.is_global
        for name in _find_feeds(graph, each) | graph.find_inputs_of_key_functions(each)
    }
    topics = feeds.difference(context.topology.repartition_topics)
    positions = {at: each.offset for at, each in metadata.scan(kinds.POSITION).items()}
    if not topics:
        return
    found = await find_input_rescales(context, clients, topic_creator, topics, positions)
    moved: dict[str, str] = {}
    for topic, rescales in found.items():
        # Workers forward the records from before their own rescale, which a savepoint includes.
        own = {n for each in rescales if each.version == context.app.conf.id for n in each.counts}
        for each in rescales:
            if not own.issuperset(each.counts) and await _precedes(clients, topic, each, positions):
                moved[topic] = each.version or "A former version"
    if moved:
        carry = "Carry the tables over with upgrade_from="
        if context.original_app_id:
            carry = "Restore a savepoint with 'onceflow savepoint restore --into' and a new suffix"
        raise InputBeforeRescaleError(
            f"{moved[min(moved)]} was rescaled, and records from before the rescale remain in "
            f"{', '.join(sorted(moved))}. {context.app.conf.id} would find the records of one key "
            "in two partitions, so its state would be wrong. No records were processed. "
            f"{carry}, or repartition the input: let the agents read "
            "app.group_by(topic, key, name=..., partitions=...), with a key function that uses no "
            "table. See 'onceflow docs rescaling'."
        )


def _find_feeds(graph: DataflowGraph, table: StoredTable) -> frozenset[str]:
    """Return the topics that update a table, except those that its agents first repartition."""
    feeds = graph.get_topics_that_update_table(table)
    users = graph.flow.get_possible_processors(Access.USES, table.name)
    grouping = {each for each in users if each.startswith(AGENT) and graph.may_repartition(each)}
    if not grouping or table.fed_by or table.materialized_topics:
        return feeds
    # The table's own callbacks read nothing else.
    direct = [graph.flow.get_inputs(each) for each in users - grouping - {CALLBACK + table.name}]
    return feeds & frozenset[str]().union(*direct, *map(graph.find_final_inputs, grouping))


async def _precedes(
    clients: KafkaClients, topic: str, rescale: InputRescale, positions: Mapping[Partition, int]
) -> bool:
    """Return whether reading a topic from ``positions`` on begins before a rescale."""
    if rescale.since_ms is None:
        return True
    old = [Partition(topic, number) for number in range(rescale.before)]
    starts = await clients.admin.fetch_start_offsets(old)
    begins = {at: max(start, positions.get(at, 0)) for at, start in starts.items()}
    first = await asyncio.to_thread(fetch_next_timestamps, clients.config, begins, ADMIN_S_MAX)
    is_early = any(ms is not None and ms < rescale.since_ms for ms in first.values())
    if is_early and begins != starts:  # Producers may give later records old timestamps.
        count = max(rescale.counts)
        sample = await sample_keys(clients, topic, count, positions)
        return any(partition_for(key, count) != number for key, number in sample)
    return is_early
