"""Keeps the idempotency keys of callbacks when an application continues under another id.

The key of a window or timer begins with the name of its table's changelog, which has the
application id. An application that continues another one therefore stores the *first name* of each
changelog. It does so only before it has made calls under its own names, which would then change.
"""

from __future__ import annotations

from collections.abc import Mapping

from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.key_ranges import has_any_sharing_owner
from onceflow.engine.metadata.store import MetadataRecords


def find_callback_names(metadata: MetadataRecords) -> dict[str, str]:
    """Return the first names by changelog. Once a worker has ignored them, they no longer apply."""
    names = metadata.get(kinds.CALLBACK_NAMES)
    return names if names and not has_any_sharing_owner(metadata) else {}


def inherit_callback_names(origin: MetadataRecords, sources: Mapping[str, str]) -> dict[str, str]:
    """Return the first names for ``sources``, which maps changelogs to those of the origin."""
    first = find_callback_names(origin)
    names = {own: first.get(source, source) for own, source in sources.items()}
    return {own: name for own, name in names.items() if name != own}


def match_changelogs(
    origin: MetadataRecords, changelogs: Mapping[str, str], old_names: Mapping[str, str]
) -> dict[str, str]:
    """Map the ``changelogs`` of tables to those that these tables have in the origin."""
    manifest = origin.get(kinds.MANIFEST)
    new_names = {old: new for new, old in old_names.items()}
    return {
        changelogs[name]: table.changelog
        for old, table in (manifest.tables if manifest else {}).items()
        if (name := new_names.get(old, old)) in changelogs and old_names.get(name, old) == old
    }
