"""Finds the topics in which the results of another application may lie among an application's own.

A sort key names the input record of a result, but not the application that has computed it. Only
an application that both writes and reads a topic gives its records sort keys.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from onceflow.decisions.dataflow import Access
from onceflow.decisions.topic_patterns import find_app_ids
from onceflow.decisions.upgrade.table_manifest import Manifest, TopicUse
from onceflow.engine.metadata.upgrade_records import find_manifest
from onceflow.engine.upgrade.retired_version_check import read_version_metadata
from onceflow.errors import ConfigError
from onceflow.operate.upgrade_version_history import read_version_family

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime


async def select_shared_topics(
    runtime: EngineRuntime, topics: Collection[str], *own_ids: str
) -> set[str]:
    """Return the ``topics`` that another application may write.

    The versions of an upgrade and ``own_ids`` count as the same application.
    """
    if not topics:
        return set()
    family = await read_version_family(runtime)
    own = {str(runtime.app.conf.id), *family.former, *family.list_standbys(), *own_ids}
    names = {each.topic for each in await runtime.clients.admin.list_partitions()}
    written: set[str] = set()
    for app_id in sorted(find_app_ids(names) - own):
        try:
            metadata = await read_version_metadata(runtime.clients, runtime.topic_creator, app_id)
        except ConfigError:  # The ACLs hide what that application writes.
            return {*topics}
        manifest = find_manifest(metadata) or Manifest()
        uses = manifest.program.topics if manifest.program else {}
        written.update(name for name, use in uses.items() if use is TopicUse.INTERNAL)
        written.update(e.edge.target for e in manifest.edges if e.edge.access is Access.SENDS)
    return written.intersection(topics)
