"""Finds all versions of an application, by reading their upgrade metadata from Kafka.

Each blue/green upgrade creates a new version with its own application id. An upgrade
involves only two versions, but this module also finds the others, such as earlier ones.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from onceflow.decisions.upgrade.cutover import SHADOW_STAGES, UpgradeRole, UpgradeStage
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.cross_version_dead_letters import AgentNames
from onceflow.engine.metadata.fates import select_records_kept_after_retirement
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.engine.metadata.upgrade_records import find_manifest, find_role, find_version_info
from onceflow.engine.upgrade.dead_letter_reader import MetadataReader, read_version_history
from onceflow.engine.upgrade.retired_version_check import (
    find_sibling_versions,
    read_version_metadata,
)
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.engine.runtime.component_wiring import EngineComponents


@dataclass(frozen=True, slots=True)
class AppVersionFamily:
    """All versions of an application that blue/green upgrades have created.

    Each version has its own application id. The active version emits output. A standby version can
    take over from the active version.

    Attributes:
        active: The id of the active version, which may be draining for a cutover. This is the
            application's own id if the application has never run, or if the active version's topics
            are gone.
        former: Maps the id of each version that is or has been active to the names of its agents.
        notes: Maps the id of each version, including standbys, to its upgrade metadata records. A
            version without an offset backup topic has no records.
    """

    active: str
    former: Mapping[str, AgentNames]
    notes: Mapping[str, MetadataRecords]

    def get_role(self, version: str) -> UpgradeRole:
        return find_role(self.notes.get(version, NO_METADATA))

    def was_active(self, version: str) -> bool:
        """Return whether a version has ever emitted output."""
        return version in self.former or self.get_role(version).stage not in {
            UpgradeStage.SHADOW,
            UpgradeStage.READY,
        }

    @property
    def is_cutting_over(self) -> bool:
        return self.get_role(self.active).stage is UpgradeStage.DRAINING

    @property
    def inherited_metadata(self) -> MetadataRecords:
        """The metadata records that must outlive the application version that wrote them.

        The records are collected from all versions. They list:

        - the versions that have been removed;
        - the input records that those versions dead-lettered;
        - the dead-letter records that a reset has made obsolete.
        """
        kept = map(select_records_kept_after_retirement, self.notes.values())
        return NO_METADATA.with_records(record for each in kept for record in each)

    def list_standbys(self) -> list[str]:
        """Return the ids of the versions that can take over from the active version."""
        retired, roles = (
            self.inherited_metadata.scan(kinds.RETIRED_VERSION),
            {name: self.get_role(name) for name in self.notes},
        )
        return [
            name
            for name, role in roles.items()
            if role.stage in SHADOW_STAGES and role.other == self.active and name not in retired
        ]

    def carries_state(self, standby: str) -> bool:
        """Return whether the inactive version ``standby`` copies tables from the active version."""
        is_newer = find_version_info(self.notes[standby]).after == self.active
        manifest = find_manifest(self.notes[standby if is_newer else self.active])
        return manifest is not None and manifest.carries_state


async def read_version_family(
    runtime: EngineComponents, *others: str, read: MetadataReader | None = None
) -> AppVersionFamily:
    """Read the blue/green upgrade metadata of all versions of an application from Kafka.

    Args:
        runtime: The engine components of the application.
        others: The ids of additional versions to include.
        read: The function that reads one version's metadata. A killed process may have left
            a transaction open, which blocks the records after it. The default function
            omits those records instead of waiting for them.
    """
    own = str(runtime.app.conf.id)
    read_metadata = read or partial(read_version_metadata, runtime.clients, runtime.topic_creator)
    metadata: dict[str, MetadataRecords] = {}
    # A standby is unknown to the active version until a command has given both their roles.
    for name in (own, *await find_sibling_versions(runtime.context, runtime.clients)):
        with suppress(ConfigError):  # The ACLs need not cover them; the lineage is read again.
            metadata[name] = metadata.get(name) or await read_metadata(name)

    async def read_cached_metadata(name: str) -> MetadataRecords:
        if name not in metadata:
            metadata[name] = await read_metadata(name)
        return metadata[name]

    metadata.setdefault(own, NO_METADATA)
    for name in filter(None, (*others, runtime.context.settings.predecessor)):
        await read_cached_metadata(name)
    active, seen = own, set[str]()
    while (
        (later := _find_successor(active, metadata))
        and later not in seen
        and await read_cached_metadata(later)
    ):
        seen.add(active)
        active = later
    if other_version := find_role(metadata[active]).other:
        await read_cached_metadata(other_version)
    relatives = await read_version_history(read_cached_metadata, active, metadata[active], {})
    return AppVersionFamily(
        active, {name: each.agents for name, each in relatives.items()}, metadata
    )


def _find_successor(version: str, metadata: Mapping[str, MetadataRecords]) -> str:
    """Return the id of the next version on the way from ``version`` to the active version.

    - If ``version`` was retired, this is a version that has recorded the retirement.
    - If ``version`` is a standby, this is the version that it shadows.
    - Otherwise there is no next version, and the result is "".

    ``metadata`` maps the id of each known version to its metadata records.
    """
    for name, theirs in metadata.items():
        if name != version and version in theirs.scan(kinds.RETIRED_VERSION):
            return name
    role = find_role(metadata[version])
    return role.other if role.stage in SHADOW_STAGES else ""


async def find_standby_copy_blockers(
    runtime: EngineComponents, *, has_same_layout: bool = True
) -> list[str]:
    """Return error messages if a blue/green upgrade forbids rewriting the app's tables.

    A standby (inactive) version may keep copies of the active version's tables. A command
    such as a reset must not make the copies and the originals differ. It is blocked in two
    cases:

    - The app is the active version. The result has one message for each standby that keeps
      copies.
    - The app is a standby that keeps copies, and the command changes partition counts
      (``has_same_layout=False``). Both versions need equal counts.
    """
    own, family = str(runtime.app.conf.id), await read_version_family(runtime)
    concerned = [
        name
        for name in family.list_standbys()
        if own == family.active or (own == name and not has_same_layout)
    ]
    return [
        f"{name} keeps a copy of the tables of {family.active} for a blue/green upgrade, and the "
        f"two would no longer match: first remove {name} with 'onceflow upgrade finish MODULE:APP "
        f"--execute{'' if family.was_active(name) else ' --abandon'}'"
        for name in concerned
        if family.carries_state(name)
    ]
