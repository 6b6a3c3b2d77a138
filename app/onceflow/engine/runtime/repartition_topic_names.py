"""Keeps the names of repartition topics stable, whatever flags a worker starts with.

The names of `App.group_by` topics have one of two forms, depending on the application's
first start:

- The *long* form starts with ``<app id>-<app id>``. It is used if the application was
  first started with ``after=`` or ``--into``.
- The *short* form starts with ``<app id>``, and is used otherwise.

Joins and their changelogs are named after these topics.

`App.group_by` has to choose a form when the application is imported, before anything is
read from Kafka. It goes by the current flags, so it chooses wrongly if the flags have
changed since the first start. This module detects the mistake by checking which topics
exist in Kafka. The CLI then restarts its process, with the correct form in the
environment variable `FORM_VARIABLE`. An application that was not started by the CLI
raises an error instead.

`Stream.group_by` names its topics when the agents start, after `choose_stream_topic_names`. The
names begin with the application id, unless the application already uses Faust's names, which two
applications with the same agent would share.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Collection, Sequence
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final

from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.upgrade_records import find_stored_edges
from onceflow.engine.runtime.unread_records import has_unprocessed_records
from onceflow.errors import ConfigError, Unreachable
from onceflow.ids import POSITIONS_SUFFIX, Partition
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.blocking_admin_requests import describe_topics
from onceflow.kafka.committed_offsets import OffsetReadConsistency
from onceflow.kafka.errors import check_local_broker_listens
from onceflow.limits import ADMIN_ATTEMPT_S, OFFSETS_S_MAX
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.output_name_suffix import has_name_suffix
from onceflow.stop_signal import restart_process

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.runtime.component_wiring import EngineComponents


FORM_VARIABLE: Final = "ONCEFLOW_GROUP_BY_NAMES"
"""The environment variable that selects the naming scheme of `App.group_by` topics.

With "long", the topic names contain the application id twice. With "short", they contain it once.
"""


def _uses_long_names(context: WorkerContext) -> bool:
    if form := os.environ.get(FORM_VARIABLE):
        return form == "long"
    return has_name_suffix() or bool(context.settings.after)


def get_group_by_topic_prefixes(context: WorkerContext) -> tuple[str, str]:
    """Return both possible name prefixes of the repartition topics of `App.group_by`.

    The short prefix is ``<app id>``, and the long one is ``<app id>-<app id>``. The prefix
    that this process uses comes first.
    """
    short = str(context.app.conf.id)
    return (f"{short}-{short}", short) if _uses_long_names(context) else (short, f"{short}-{short}")


def _find_required_name_form(context: WorkerContext, existing: Collection[str]) -> str:
    """Return the naming scheme that this worker must switch to, or "" to keep its names.

    Repartition topics have either long or short names. ``existing`` lists the topics that
    exist in Kafka. The worker must switch if none of its repartition topics exists under the
    current scheme, but at least one exists under the other scheme.

    Returns:
        "long" (names contain the app id twice), "short" (names contain it once), or "" if the
        current names are right.
    """
    names = context.topology.other_names
    others = {*names.values()} - context.topology.repartition_topics
    if any(each in existing for each in names) or not others.intersection(existing):
        return ""
    return "short" if _uses_long_names(context) else "long"


async def check_repartition_names(context: WorkerContext, clients: KafkaClients) -> None:
    """Raise `ConfigError` if this worker would use the wrong names for repartition topics.

    The names of `App.group_by` topics have a long and a short form; see the module docstring.
    If the topics exist in Kafka only in the form that this worker does not use, the worker
    would leave their records unread.
    """
    names, existing = context.topology.other_names, dict[str, object]()
    if names:
        with suppress(ConfigError):  # ACLs that hide the other names prove that they are not used.
            existing |= await clients.admin.describe_topics([*names, *names.values()])
    if form := _find_required_name_form(context, existing):
        flag, topics = "with" if form == "long" else "without", ", ".join(sorted(existing))
        raise ConfigError(
            f"{context.app.conf.id} has the repartition topics {topics}, which "
            f"got their names when it ran {flag} after= (--after). With the current settings it "
            "would use other topics, and leave their records unread. No records were processed. "
            f"Set the environment variable {FORM_VARIABLE}={form}. See 'onceflow docs blue-green'."
        )


async def choose_stream_topic_names(components: EngineComponents, known: Collection[str]) -> None:
    """Decide whether the topics of `Stream.group_by` keep Faust's names, without the app id.

    ``known`` has the topics that the application has used, according to its offset backup.
    """
    context = components.context
    if context.has_shared_topic_names is not None or context.has_other_version:
        return
    own, agents = f"{context.app.conf.id}-", tuple(f"{name}-" for name in context.app.agents)
    used = known or await _find_own_topics(components.clients, str(context.app.conf.id), agents)
    declared = {*components.topic_creator.plans}  # A program may read or configure such a topic.
    names = [
        e
        for e in declared.union(used) - context.topology.repartition_topics
        if e.endswith(REPARTITION_SUFFIX)
    ]
    with_id = {name for name in names for agent in agents if name.startswith(own + agent)}
    lacks_id = any(e.startswith(agents) or not (e in declared or e.startswith(own)) for e in names)
    if with_id:
        context.has_shared_topic_names = await _are_superseded(components, with_id, known)
    else:
        context.has_shared_topic_names = lacks_id


async def _are_superseded(
    components: EngineComponents, with_id: Collection[str], known: Collection[str]
) -> bool:
    """Return whether these topics are drained, and workers have gone on under Faust's names."""
    clients, app_id = components.clients, str(components.app.conf.id)
    without_id = {name.removeprefix(f"{app_id}-") for name in with_id}
    if without_id.isdisjoint(known):
        return False
    backup = OffsetBackup(app_id, clients, components.topic_creator)
    positions = (await backup.read_stable_metadata()).scan(kinds.POSITION)
    both = without_id.union(with_id)
    backed_up = [key.topic for key in positions if key.topic in both]
    is_last = not without_id.isdisjoint(backed_up[-1:])
    return is_last and not await has_unprocessed_records(clients, with_id)


async def _find_own_topics(clients: KafkaClients, app_id: str, agents: tuple[str, ...]) -> set[str]:
    """Return the repartition topics that an application has read, or that were created for it."""
    partitions = await clients.admin.list_partitions()
    candidates = [each for each in partitions if each.topic.endswith(REPARTITION_SUFFIX)]
    named = [
        e
        for e in candidates
        if any(n.startswith(agents) for n in (e.topic, e.topic.removeprefix(f"{app_id}-")))
    ]
    ends = await clients.admin.fetch_end_offsets(named) if named else {}
    empty = {each.topic for each in named} - {each.topic for each, end in ends.items() if end}
    taken = {topic for topic, _ in await _find_other_readers(clients, app_id, empty)}
    # This comes last, because another worker commits offsets before it fills the topics.
    return await _find_committed_topics(clients, app_id, candidates) or empty - taken


async def _find_other_readers(
    clients: KafkaClients, app_id: str, topics: Collection[str]
) -> list[tuple[str, str]]:
    """Return (topic, application) for the other onceflow applications that read ``topics``."""
    if not topics:
        return []
    names = {each.topic for each in await clients.admin.list_partitions()}
    apps = {e.removesuffix(POSITIONS_SUFFIX) for e in names if e.endswith(POSITIONS_SUFFIX)}
    found, partitions = list[tuple[str, str]](), [Partition(each, 0) for each in sorted(topics)]
    for other in sorted(apps - {app_id}):
        with suppress(ConfigError):  # ACLs may hide the group.
            found += [(e, other) for e in await _find_committed_topics(clients, other, partitions)]
    return sorted(found)


async def _find_committed_topics(
    clients: KafkaClients, group: str, partitions: Sequence[Partition]
) -> set[str]:
    if not partitions:
        return set()
    committed = await clients.offsets.fetch_committed(
        group, partitions, OffsetReadConsistency.LATEST, OFFSETS_S_MAX
    )
    return {partition.topic for partition, at in committed.items() if at.offset is not None}


async def report_shared_topics(context: WorkerContext, clients: KafkaClients) -> None:
    """Report the repartition topics that another onceflow application uses too."""
    app_id = str(context.app.conf.id)
    names = sorted(
        each
        for each in context.topology.repartition_topics
        if not each.startswith(f"{app_id}-")
        and context.diagnostics.is_wanted(DiagnosticKind.REPARTITION_TOPIC_SHARED, each)
    )
    for topic, other in await _find_other_readers(clients, app_id, names):
        if not await _is_retired(clients, other, app_id, topic):
            context.diagnostics.report(
                DiagnosticKind.REPARTITION_TOPIC_SHARED,
                topic=topic,
                other=other,
                meaning=f"the application {other} uses this repartition topic too, so each also "
                "processes the other's records",
            )


async def _is_retired(clients: KafkaClients, other: str, app_id: str, topic: str) -> bool:
    """Return whether ``other`` has no workers, and has not read further than ``app_id``."""
    group = await clients.features.describe_group(other)
    if group is not None and group.members:
        return False
    partitions = [each for each in await clients.admin.list_partitions() if each.topic == topic]
    others, own = [
        await clients.offsets.fetch_committed(
            each, partitions, OffsetReadConsistency.LATEST, OFFSETS_S_MAX
        )
        for each in (other, app_id)
    ]
    return all((others[each].offset or 0) <= (own[each].offset or 0) for each in partitions)


def load_stored_topology(components: EngineComponents) -> None:
    """Give a command the topic names and the edges that the application's workers have."""
    clients = components.clients
    # The application's own backup stays unread, because a replay runs it on in-memory topics.
    backup = OffsetBackup(components.app.conf.id, clients, components.topic_creator)

    async def load() -> None:
        with suppress(ConfigError):  # A command may have fewer ACLs than the workers.
            if await clients.admin.describe_topics([backup.topic]):
                await backup.read_stable_metadata()
        components.graph.add_stored_edges(find_stored_edges(backup.store.snapshot))
        await components.history.load()
        with suppress(ConfigError):
            await choose_stream_topic_names(components, backup.known_topics)

    try:
        asyncio.run(load())
    finally:
        clients.admin.close()
        clients.discard_closed_admin_client()


def adopt_repartition_names(components: EngineComponents, command: Sequence[str] = ()) -> None:
    """Restart this CLI process if its repartition topic names differ from those in Kafka.

    The names are chosen when the application is imported, so only a new process can change
    them. The new process runs ``command``, by default the current command line.

    This function blocks while it queries Kafka. If Kafka does not respond, the names stay
    unchanged.
    """
    own, names = f"{components.app.conf.id}-", components.context.topology.other_names
    agents = () if components.context.has_other_version else components.app.agents.values()
    shared = [
        name
        for agent in agents
        for name in components.graph.predict_group_by_topics(agent, prefix="")
    ]
    wanted, existing = (
        sorted({*names, *names.values(), *shared, *[own + e for e in shared]}),
        set[str](),
    )
    if not wanted or has_name_suffix():
        return
    config = components.clients.config
    # A CLI command reports a connection error itself, and a worker later calls
    # `check_repartition_names`.
    with suppress(ConfigError, Unreachable), closing(KafkaAdmin(config)) as admin:
        check_local_broker_listens(config.bootstrap_servers)
        existing |= admin.client.run_request(
            "describe topics", lambda c, s: describe_topics(c, wanted, s), ADMIN_ATTEMPT_S
        ).keys()
    if existing.intersection(shared):  # They may belong to another application.
        load_stored_topology(components)
    if components.context.has_shared_topic_names is None and any(
        own + each in existing for each in shared
    ):
        components.context.has_shared_topic_names = False
    if (
        form := _find_required_name_form(components.context, existing)
    ) and FORM_VARIABLE not in os.environ:
        sys.stdout.flush()
        environ = {**os.environ, FORM_VARIABLE: form}
        # The names are chosen when the application is imported, so other names need a new process.
        restart_process(command or sys.orig_argv, environ)


def may_need_other_repartition_names(context: WorkerContext) -> bool:
    """Return whether this process may have chosen the wrong names for repartition topics.

    If so, the caller should look up the existing names in Kafka.

    The names depend on whether the application was first started as an upgrade, with
    ``App(after=...)``. A later start may omit that option. So the result is True if the
    app's ``version`` is above 1, and no previous version is configured.
    """
    return context.app.conf.version > 1 and not context.settings.predecessor
