"""Prevents a retired application version from starting again.

A version is retired once `onceflow upgrade finish` has removed its topics and offsets. If it
started again, it would look like a new application. It would reprocess the whole input and
duplicate the active version's output.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING

from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.errors import ConfigError
from onceflow.ids import POSITIONS_SUFFIX

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.context.worker_context import WorkerContext


def strip_version_suffix(app_id: str) -> str:
    """Return an application id without the suffix that ``version=`` adds."""
    return re.sub(r"-v[0-9]+$", "", app_id)


def check_not_retired(app_id: str, metadata: MetadataRecords) -> None:
    """Raise a ConfigError if these metadata records list the application id as retired."""
    if active := metadata.get(kinds.RETIRED_VERSION, app_id):
        raise ConfigError(
            f"{app_id} was removed by 'onceflow upgrade finish' when {active} was the active "
            "version, and its application id cannot be used again: its state is gone, and it "
            "would repeat earlier output. No records were processed. Remove this deployment, or "
            "give a new version a higher version= number. See 'onceflow docs blue-green'."
        )


async def find_sibling_versions(
    context: WorkerContext, clients: KafkaClients, app_id: str = ""
) -> list[str]:
    """Return the application ids of the other versions of this application, or of ``app_id``.

    Versions are found by their offset backup topics, so a version is missed if ACLs hide that
    topic.
    """
    own, topics = app_id or str(context.app.conf.id), set[str]()
    with suppress(ConfigError):
        topics = {each.topic for each in await clients.admin.list_partitions()}
    ids = {
        each.removesuffix(POSITIONS_SUFFIX) for each in topics if each.endswith(POSITIONS_SUFFIX)
    }
    return sorted(
        each for each in ids - {own} if strip_version_suffix(each) == strip_version_suffix(own)
    )


async def read_version_metadata(
    clients: KafkaClients, topic_creator: TopicCreator, version: str
) -> MetadataRecords:
    """Return a version's metadata records, if any, without waiting for open transactions."""
    backup = OffsetBackup(version, clients, topic_creator)
    exists = await clients.admin.describe_topics([backup.topic])
    return await backup.read_stable_metadata() if exists else NO_METADATA


async def check_new_id_not_retired(
    context: WorkerContext, clients: KafkaClients, topic_creator: TopicCreator
) -> None:
    """Check that the app id does not belong to a retired application version.

    Call this when the id has no metadata. Such an id looks new, but may be retired, because
    ``onceflow upgrade finish`` deletes a retired version's metadata. The application's other
    versions list the retired ids in their own metadata, so this function looks there.

    Raises:
        ConfigError: the id is retired. The exit code is 2.
    """
    for version in sorted(
        {*await find_sibling_versions(context, clients), context.settings.predecessor} - {""}
    ):
        metadata = NO_METADATA
        with suppress(ConfigError):  # The ACLs need not cover other applications.
            metadata = await read_version_metadata(clients, topic_creator, version)
        check_not_retired(str(context.app.conf.id), metadata)
