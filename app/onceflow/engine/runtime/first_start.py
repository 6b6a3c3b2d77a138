"""Checks that data which was stored under other rules has one reading under the present ones.

Only an application's first start after an upgrade finds anything, because its first claim stores
the present release. ``onceflow check`` runs the same checks beforehand.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, cast

from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.engine.metadata.stored_facts import (
    BRIDGE_RELEASE,
    CURRENT_RELEASE,
    NEW_APP,
    UNRECORDED_APP,
    UPGRADE_STEPS,
    find_history,
    was_last_run_before_bridge_release,
)
from onceflow.engine.runtime.unread_records import count_unread_records
from onceflow.engine.serde.key_codecs import RAW
from onceflow.engine.tables.stream_join_table import StreamJoinBufferTable
from onceflow.engine.topology.agent_inspection import get_topic_names
from onceflow.environment import env
from onceflow.errors import ConfigError, DataAtRisk
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import LOG_START
from onceflow.limits import RESTORE_POLL_RECORDS, RESTORE_POLL_S
from onceflow.observe.health import HeartbeatSource
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.serialization.libraries.registry import get_adapter
from onceflow.serialization.libraries.type_annotations import get_origin_class
from onceflow.serialization.models.type_inspection import collect_nested_types, is_faust_model
from onceflow.state.window_key_codec import GRACE_KEY, to_changelog_key

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.runtime.component_wiring import EngineComponents
    from onceflow.engine.stores.table_base import StoredTable

log = EventLogger(__name__)

_RECHECK_S: Final = 1.0
_SESSION_S_MAX: Final = 60.0
"""How long a killed worker may stay in the group. Kafka's default session timeout is 45 s."""

_PLAIN_FORM: Final = "pydantic dataclasses with bytes in base64, and without aliases or serializers"
_KEEP_FORM: Final = "declare these classes with dataclasses.dataclass, which keeps that form."

_HALF_YEAR: Final = timedelta(days=183)


async def check_first_start(components: EngineComponents) -> None:
    """Return when a worker can join its group, and let its first claim store the facts.

    Raises:
        ConfigError: Workers that cannot run beside this one have not left the group.
        DataAtRisk: Stored data has two readings.
    """
    await _wait_for_incompatible_members(components)
    await components.clients.retry_transient_errors(lambda: require_one_reading(components))
    history = components.history
    if history.found.had_other_rules:
        log.warning(
            LogEvent.RULES_CHANGED,
            release=history.found.release,
            meaning=describe_changed_rules(components),
            action=f"follow the steps in {UPGRADE_STEPS}",
        )
    for topic in [*components.context.described.values()]:
        await cast("Any", topic).resolve_key_quoting()
    history.store_in_first_claim()


def describe_changed_rules(components: EngineComponents) -> str:
    history = components.history.found
    cause = f"has run under the rules of onceflow {history.release}"
    if history is UNRECORDED_APP:
        cause = f"has run on onceflow {history.release}, or has lost its offset backup topic"
    return f"{components.app.conf.id} {cause}. Its state is kept, but it now gets the present rules"


async def _wait_for_incompatible_members(components: EngineComponents) -> None:
    context = components.context
    until_s = env.monotonic() + max(_SESSION_S_MAX, context.settings.session_timeout_ms / 500)
    is_reported = False
    while not context.is_stopping and (members := await list_incompatible_members(components)):
        if env.monotonic() > until_s:
            raise ConfigError(describe_incompatible_members(members))
        if not is_reported:
            is_reported = True
            meaning = describe_incompatible_members(members)
            log.warning(LogEvent.JOIN_POSTPONED, members=members, meaning=meaning)
        context.health.record_heartbeat(HeartbeatSource.POLL)  # Nothing polls yet.
        await asyncio.sleep(_RECHECK_S)
        await components.clients.retry_transient_errors(components.offset_backup.refresh)


async def list_incompatible_members(components: EngineComponents) -> list[str]:
    """Return the members of the group that may run a release which cannot run beside this one."""
    metadata = components.offset_backup.store.snapshot
    is_possible = was_last_run_before_bridge_release(metadata)
    if components.history.found is UNRECORDED_APP:
        is_possible = find_history(metadata) is None
    return await _list_other_members(components) if is_possible else []


def describe_incompatible_members(members: Collection[str]) -> str:
    return (
        f"The workers {', '.join(members)} run a release before {BRIDGE_RELEASE}, which cannot run "
        f"beside {CURRENT_RELEASE}. This worker has processed no records. Stop them first, or "
        f"upgrade them to {BRIDGE_RELEASE}. See 'onceflow docs upgrading'."
    )


async def _list_other_members(components: EngineComponents) -> list[str]:
    """Return the members of the group, except those that show this release in their client id."""
    clients = components.clients
    context = components.context
    group = await clients.retry_transient_errors(
        lambda: clients.features.describe_group(context.app.conf.id)
    )
    own_id = context.settings.worker_id
    return sorted(
        each.instance_id or each.member_id
        for each in (group.members if group else ())
        if not each.client_id.startswith(f"onceflow-{CURRENT_RELEASE}")
        if own_id is None or each.instance_id != own_id  # This worker replaces that one.
    )


async def require_one_reading(components: EngineComponents) -> None:
    """Raise `DataAtRisk` if the present rules could misread what the application has stored."""
    history = components.history.found
    problems: list[str] = []
    if history.sent_plain_dataclasses:
        problems += await _find_records_of_dataclasses(components)
    if history.had_local_windows:
        problems += await _find_local_windows(components)
    if history is UNRECORDED_APP:
        problems += _find_converted_keys(components)
    if problems:
        raise DataAtRisk(
            f"{components.app.conf.id} has data from the rules of onceflow {history.release}, "
            f"which this release could misread. No records were processed. {' '.join(problems)} "
            f"See {UPGRADE_STEPS}."
        )


def _has_converting_dataclass(kind: Any) -> bool:
    """Return whether a type contains a pydantic dataclass whose JSON is not simply its fields."""
    parts = collect_nested_types(
        kind, lambda e: is_faust_model(e) or get_adapter(e).get_own_builder() is not None
    )
    return any(
        _has_conversion(cls.__pydantic_core_schema__)
        for cls in map(get_origin_class, parts)
        if get_adapter(cls).is_mistaken_for_plain_dataclass
    )


def _has_conversion(schema: Any) -> bool:
    """Return whether a core schema of pydantic has bytes, an alias, a validator or a serializer."""
    if isinstance(schema, list | tuple):
        return any(map(_has_conversion, cast("list[Any]", schema)))
    if not isinstance(schema, dict):
        return False
    node = cast("dict[str, Any]", schema)
    return (
        str(node.get("type")).startswith(("bytes", "json", "function"))
        or bool(node.get("validation_alias") or node.get("serialization_alias"))
        or any(map(_has_conversion, node.values()))
    )


def _list_inputs_of_dataclasses(components: EngineComponents) -> set[str]:
    channels: list[Any] = [each.channel for each in components.app.agents.values()]
    read = {name for each in channels for name in get_topic_names(each)}
    read.update(components.state_registry.materialized_topics)
    channels += [topic for name, topic in components.context.described.items() if name in read]
    return {
        name
        for each in channels
        for name in get_topic_names(each)
        if _has_converting_dataclass(each.schema.value_type)
    }


async def check_send_before_first_start(components: EngineComponents, topic: Any) -> None:
    """Keep a process without a worker from sending a form that the workers do not read yet."""
    if not _has_converting_dataclass(topic.schema.value_type):
        return
    await components.history.load()
    if components.history.found.sent_plain_dataclasses:
        raise ConfigError(
            f"The workers of {components.app.conf.id} still expect {_PLAIN_FORM}, and could "
            f"misread this record for {topic}. Nothing was sent. Upgrade and start the workers "
            f"first, and then restart this process. Or {_KEEP_FORM} See {UPGRADE_STEPS}."
        )


def refuse_restore_of_dataclasses(
    components: EngineComponents, saved: MetadataRecords, target: MetadataRecords
) -> Iterator[str]:
    """Yield a refusal if the input since a savepoint has pydantic dataclasses in both forms."""
    before = find_history(saved) or NEW_APP
    now = find_history(target) or before
    has_changed = before.sent_plain_dataclasses and not now.sent_plain_dataclasses
    if has_changed and (topics := _list_inputs_of_dataclasses(components)):
        yield (
            f"When the savepoint was created, {', '.join(sorted(topics))} had {_PLAIN_FORM}. Later "
            "records have another form, and nothing tells them apart. Restore a savepoint from "
            "after the upgrade of onceflow."
        )


async def _find_records_of_dataclasses(components: EngineComponents) -> list[str]:
    if not (topics := _list_inputs_of_dataclasses(components)):
        return []
    if components.history.is_inherited:
        return [f"The active version sends {_PLAIN_FORM}. Upgrade onceflow in that version first."]
    # Internal topics and the buffers of joins hold these records as they are.
    carriers = {*topics, *components.context.topology.repartition_topics}
    for agent in components.app.agents.values():
        carriers.update(components.graph.predict_group_by_topics(agent))
    clients = components.clients
    for table in components.state_registry.list_tables():
        is_fed = isinstance(table, StreamJoinBufferTable) and not carriers.isdisjoint(table.sides)
        if is_fed and await _has_entries(clients, table):
            return [f"The join {table.name} can hold {_PLAIN_FORM}. To go on, {_KEEP_FORM}"]
    remedy = (
        f"Stop the producers, let workers of onceflow {BRIDGE_RELEASE} catch up, and stop them "
        f"with SIGTERM. Then start the upgraded workers before any producer. Or {_KEEP_FORM}"
    )
    if unread := await count_unread_records(clients, NO_METADATA, carriers, is_cautious=True):
        return [f"Unread records in {', '.join(sorted(unread))} can have {_PLAIN_FORM}. {remedy}"]
    if members := await _list_other_members(components):
        names = ", ".join(sorted(topics))
        return [f"The workers {', '.join(members)} still read {names} as {_PLAIN_FORM}. {remedy}"]
    return []


def _is_local_zone_utc() -> bool:
    now = datetime.fromtimestamp(env.time(), UTC)
    return not any(each.astimezone().utcoffset() for each in (now, now + _HALF_YEAR))


async def _find_local_windows(components: EngineComponents) -> list[str]:
    if _is_local_zone_utc():
        return []
    return [
        f"Open windows of the table {each.name} can have their bounds in local time, but a time "
        "without a zone is now UTC. Let the function in relative_to() return numbers, or times "
        "with their zone. Then start once with TZ=UTC."
        for each in components.state_registry.list_tables()
        if each.windows is not None and each.has_window_time_function
        if await _has_entries(components.clients, each)
    ]


async def _has_entries(clients: KafkaClients, table: StoredTable) -> bool:
    changelog = str(table.changelog_topic_name)
    found = (await clients.admin.describe_topics([changelog])).get(changelog)
    numbers = range(found.partition_count if found else 0)

    def read(partition: Partition) -> bool:
        is_live: dict[bytes | None, bool] = {}
        with closing(clients.open_reader({partition: LOG_START})) as reader:
            while reader.count_remaining():
                for run in reader.poll(RESTORE_POLL_RECORDS, RESTORE_POLL_S):
                    is_live.update(zip(run.keys, map(bool, run.values), strict=True))
        is_live.pop(to_changelog_key(GRACE_KEY), None)  # It holds the close time, and stays.
        return any(is_live.values())

    return await asyncio.to_thread(any, (read(Partition(changelog, n)) for n in numbers))


def _find_converted_keys(components: EngineComponents) -> list[str]:
    """Report the agents whose state may be stored under converted keys, where no record says so."""
    if not components.context.has_shared_topic_names:
        return []  # The application began on a release that never converted keys.
    names = [
        name
        for name, agent in components.app.agents.items()
        if agent.referenced_objects.groupings and _may_convert_keys(agent.channel)
    ]
    return [
        f"No record shows in which type the agent {name} got its keys behind group_by(). Run "
        f"onceflow {BRIDGE_RELEASE} once, with compatibility= set to the release on which the "
        "application began, so that it stores this."
        for name in names
    ]


def _may_convert_keys(source: Any) -> bool:
    schema = source.schema
    is_raw = (schema.key_serializer or source.app.serializers.key_serializer) in RAW
    return schema.key_type is not None and not (is_raw and schema.key_type in (str, bytes))
