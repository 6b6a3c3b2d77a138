"""Reads the state of an application that should be stopped. Nothing is changed."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from onceflow.engine.context.worker_context import offset_backup_topic_name, replay_checkpoint_topic
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.errors import ConfigError, OnceflowError
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin, describe_group
from onceflow.kafka.cli_transaction_writer import choose_bulk_batch_bytes
from onceflow.kafka.committed_offsets import OffsetReadConsistency
from onceflow.limits import ADMIN_S_MAX, OFFSETS_S_MAX
from onceflow.operate.lag import (
    fetch_committed_offsets,
    fetch_last_rescale,
    load_offset_backup,
    open_admin_clients,
)
from onceflow.operate.stopped_app.conditions import StoppedApp
from onceflow.operate.stopped_app.requirements import Condition, Ignore, Requirements
from onceflow.operate.stopped_app.state import ChangelogInfo, OffsetBounds, StoppedAppState
from onceflow.state.data_files import describe_access_remedy


async def inspect_stopped_app(
    app: Any, requirements: Requirements, version: str = ""
) -> StoppedApp:
    """Return the evidence that a command needs, on ``app`` or on another ``version`` of it.

    This call waits for no transaction, and asks no sink. Unless open transactions matter, it
    needs only the ACL to describe the consumer group.
    """
    runtime, app_id = get_runtime(app), version or str(app.conf.id)
    async with open_admin_clients(runtime.clients.config) as (admin, offsets):
        members = (await describe_group(admin, app_id)).members
        partitions = await admin.list_partitions()
        committed = await offsets.fetch_committed(
            app_id, partitions, OffsetReadConsistency.LATEST, ADMIN_S_MAX
        )
        open_on: list[Partition] = []
        if not isinstance(requirements.cells[Condition.OPEN_TRANSACTION], Ignore):
            topics = runtime.state_registry.list_changelog_topics()
            own = sorted(each for each in partitions if each.topic in topics)
            open_on = await _find_open_transactions(admin, own)
    return StoppedApp(committed, app_id=app_id, members=members, open_on=open_on, in_doubt=None)


async def read_app_state(
    app: Any, in_doubt: Sequence[str], inputs: Iterable[str] = (), time_ms: int | None = None
) -> StoppedAppState:
    """Return the facts for a plan. This call waits a while for transactions that include offsets.

    ``inputs`` adds topics that the application has yet to read, and ``time_ms`` is the time for
    `OffsetBounds.at_time`.
    """
    runtime = get_runtime(app)
    config = runtime.clients.config
    async with open_admin_clients(config) as (admin, offsets):
        await app.tables.add_leftover_outer_join_timers(admin)
        all_partitions = await admin.list_partitions()
        backup = await load_offset_backup(config, admin, app.conf.id, all_partitions)
        found, is_pending = await fetch_committed_offsets(
            offsets, app.conf.id, all_partitions, OFFSETS_S_MAX, ADMIN_S_MAX
        )
        topics = _list_input_topics(app) | {each.topic for each in backup.positions} | {*inputs}
        committed = {
            partition: at
            for partition, at in found.items()
            if at.offset is not None or partition.topic in topics
        }
        existing = [each for each in committed if each in all_partitions]
        changelogs = {
            each.name: each.changelog_topic_name
            for each in runtime.state_registry.list_state_sources()
        }
        own = sorted(each for each in all_partitions if each.topic in changelogs.values())
        spans = {
            p: watermarks.high - watermarks.low
            for p, watermarks in (await admin.fetch_watermarks(own)).items()
        }
        partitions = {
            topic: [each for each in own if each.topic == topic] for topic in changelogs.values()
        }
        written = {*changelogs.values(), *topics, offset_backup_topic_name(app.conf.id)}
        bounds = await _fetch_offset_bounds(admin, existing, time_ms)
        members = (await describe_group(admin, app.conf.id)).members
        open_on = await _find_open_transactions(admin, own)
        return StoppedAppState(
            committed,
            bounds,
            [
                ChangelogInfo(
                    table, topic, partitions[topic], sum(spans[p] for p in partitions[topic])
                )
                for table, topic in sorted(changelogs.items())
            ],
            find_store_directories(app),
            backup.topic_ids,
            runtime.state_registry.materialized_topics,
            frozenset(runtime.context.topology.repartition_topics),
            frozenset(
                str(topic)
                for join in runtime.state_registry.table_joins
                if join.left.materialized_topics or join.right.materialized_topics
                for topic in join.topics
            ),
            describe_topology(runtime),
            backup.made_again,
            backup.known_topics,
            Partition(replay_checkpoint_topic(app.conf.id), 0) in all_partitions,
            backup.metadata,
            await _find_compacted_topics(admin, {each.topic for each in existing}),
            await fetch_last_rescale(config, admin, app.conf.id),
            await choose_bulk_batch_bytes(admin, written & {p.topic for p in all_partitions}),
            app_id=app.conf.id,
            kept=backup.positions,
            members=members,
            open_on=open_on,
            is_pending=is_pending,
            in_doubt=in_doubt,
        )


async def _find_compacted_topics(admin: KafkaAdmin, topics: set[str]) -> frozenset[str]:
    configs: Mapping[str, Mapping[str, str]] = {}
    with suppress(OnceflowError):  # A warning must not require another ACL or broker feature.
        configs = await admin.fetch_topic_configs(topics)
    return frozenset(
        n for n, each in configs.items() if "compact" in each.get("cleanup.policy", "")
    )


def _list_input_topics(app: Any) -> frozenset[str]:
    """Return the topics that the app's agents subscribe to by name.

    The topics come from the app's code, so they include topics without committed offsets.
    """
    channels = [agent.channel for agent in app.agents.values()]
    return frozenset(
        topic for channel in channels if hasattr(channel, "topics") for topic in channel.topics
    )


async def _find_open_transactions(
    admin: KafkaAdmin, partitions: list[Partition]
) -> list[Partition]:
    # In this order, an append between the two requests looks like an open transaction. In the other
    # order, an open transaction could be missed.
    stable = await admin.last_stable_offsets(partitions)
    ends = await admin.fetch_end_offsets(partitions)
    return [each for each in partitions if stable[each] < ends[each]]


async def _fetch_offset_bounds(
    admin: KafkaAdmin, partitions: Sequence[Partition], time_ms: int | None
) -> Mapping[Partition, OffsetBounds]:
    watermarks = await admin.fetch_watermarks(partitions)
    at_time: dict[Partition, int | None] = {}
    if time_ms is not None:
        at_time = await admin.offsets_for_times(dict.fromkeys(partitions, time_ms))
    return {p: OffsetBounds(m.low, m.high, at_time.get(p)) for p, m in watermarks.items()}


def find_store_directories(app: Any) -> list[Path]:
    """Return the state store directories of all of the application's workers on this machine."""
    own = Path(app.conf.appdir)
    datadir = Path(app.conf.datadir)
    candidates = [own / "onceflow"]
    if own.is_relative_to(datadir):
        inner = own.relative_to(datadir)
        # A supervisor gives each of its workers the folder worker-<number>.
        candidates += [each / inner / "onceflow" for each in sorted(datadir.glob("worker-*"))]
    return [*filter(_is_readable_directory, candidates)]


def _is_readable_directory(path: Path) -> bool:
    """Raise `ConfigError` for another user's directory, in which ``is_dir`` would find no store."""
    try:
        os.scandir(path).close()
    except FileNotFoundError, NotADirectoryError:
        return False
    except PermissionError as error:
        raise ConfigError(
            f"The state stores in {path} cannot be read: {error.strerror}."
            f"{describe_access_remedy(error)}"
        ) from error
    return True


async def has_unfinished_command(app: Any) -> bool:
    """Return whether a command, such as a rescale or a restore, has locked out the workers.

    The command may still be running, or may have been killed.

    If the result is True, the caller need not look for sink transactions that are in doubt.
    There were none when the command began, and no worker has started since.
    """
    config = get_runtime(app).clients.config
    async with open_admin_clients(config) as (admin, offsets):
        all_partitions = await admin.list_partitions()
        found = await offsets.fetch_committed(
            app.conf.id, all_partitions, OffsetReadConsistency.LATEST, ADMIN_S_MAX
        )
    return bool(StoppedApp(found, app_id=app.conf.id).guards)
