"""Finds all versions of an application in Kafka, for commands that concern more than one pair."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from onceflow.decisions.commit.marker import KeptPosition
from onceflow.decisions.upgrade.cutover import SILENT, Role, Stage
from onceflow.engine.clients.upgrade_lineage import AgentNames, bequest_in, retired_in
from onceflow.engine.clients.upgrade_metadata import Notes, manifest_in
from onceflow.engine.clients.upgrade_role import begun_in, role_in
from onceflow.engine.runtime.upgrade_dead_letters import NotesReader, lineage_of
from onceflow.engine.runtime.upgrade_retirement import namesakes, settled_notes
from onceflow.errors import ConfigError
from onceflow.ids import Partition

if TYPE_CHECKING:
    from onceflow.engine.runtime.wiring import Parts


@dataclass(frozen=True, slots=True)
class Family:
    """The versions of an application.

    Attributes:
        active: the id of the active or draining version. It is the application's own id if that
            has never run, or if the active version's topics are gone.
        former: the versions that are active or have been, with the names of their agents.
        notes: by version, including standbys; empty for a version without an offset backup topic.
    """

    active: str
    former: Mapping[str, AgentNames]
    notes: Mapping[str, Notes]

    def role(self, version: str) -> Role:
        return role_in(self.notes.get(version, {}))

    def was_active(self, version: str) -> bool:
        """Return whether a version has ever emitted output."""
        return version in self.former or self.role(version).stage not in {
            Stage.FOLLOWS,
            Stage.READY,
        }

    @property
    def is_cutting_over(self) -> bool:
        return self.role(self.active).stage is Stage.FINISHES

    @property
    def bequest(self) -> dict[Partition, KeptPosition]:
        """The notes about retired versions and obsolete dead letters, of all versions."""
        return {key: at for notes in self.notes.values() for key, at in bequest_in(notes).items()}

    def standbys(self) -> list[str]:
        """Return the versions that can take over from the active one."""
        retired, roles = retired_in(self.bequest), {name: self.role(name) for name in self.notes}
        return [
            name
            for name, role in roles.items()
            if role.stage in SILENT and role.other == self.active and name not in retired
        ]

    def carries_state(self, standby: str) -> bool:
        """Return whether a standby copies tables from the active version."""
        is_newer = begun_in(self.notes[standby]).after == self.active
        manifest = manifest_in(self.notes[standby if is_newer else self.active])
        return manifest is not None and manifest.carries_state


async def family_of(runtime: Parts, *others: str, read: NotesReader | None = None) -> Family:
    """Return the versions of an application, and read the notes of ``others`` as well.

    Without ``read``, notes behind the open transaction of a killed process are not waited for.
    """
    own = str(runtime.app.conf.id)
    exactly = read or partial(settled_notes, runtime.clients, runtime.declarations)
    notes: dict[str, Notes] = {}
    # A standby is unknown to the active version until a command has given both their roles.
    for name in (own, *await namesakes(runtime.context, runtime.clients)):
        with suppress(ConfigError):  # The ACLs need not cover them; the lineage is read again.
            notes[name] = notes.get(name) or await exactly(name)

    async def cached(name: str) -> Notes:
        if name not in notes:
            notes[name] = await exactly(name)
        return notes[name]

    notes.setdefault(own, {})
    for name in filter(None, (*others, runtime.context.settings.predecessor)):
        await cached(name)
    active, seen = own, set[str]()
    while (later := _successor(active, notes)) and later not in seen and await cached(later):
        seen.add(active)
        active = later
    if partner := role_in(notes[active]).other:
        await cached(partner)
    relatives = await lineage_of(cached, active, notes[active], {})
    return Family(active, {name: each.agents for name, each in relatives.items()}, notes)


def _successor(version: str, notes: Mapping[str, Notes]) -> str:
    """Return the next version on the way to the active one; "" if there is none."""
    for name, theirs in notes.items():
        if name != version and version in retired_in(theirs):
            return name
    role = role_in(notes[version])
    return role.other if role.stage in SILENT else ""


async def copy_obstacles(runtime: Parts, *, has_same_layout: bool = True) -> list[str]:
    """Return why a command must not rewrite the state of a version, each reason with advice.

    ``has_same_layout`` is False if the command changes partition counts, which must also stay
    equal if this version is the standby.
    """
    own, family = str(runtime.app.conf.id), await family_of(runtime)
    concerned = [
        name
        for name in family.standbys()
        if own == family.active or (own == name and not has_same_layout)
    ]
    return [
        f"{name} keeps a copy of the tables of {family.active} for a blue/green upgrade, and the "
        f"two would no longer match: first remove {name} with 'onceflow upgrade finish"
        f"{'' if family.was_active(name) else ' --abandon'}'"
        for name in concerned
        if family.carries_state(name)
    ]
