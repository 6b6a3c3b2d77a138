"""Changes the roles of the two versions of an upgrade, in one transaction.

The writer holds the transactional id of the active version, which fences every earlier writer. In a
chain of versions, all pairs that could change roles include the active one, so they share that id.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from typing import Final

from onceflow.decisions.upgrade.cutover import Role, Stage
from onceflow.decisions.upgrade.manifest import Manifest
from onceflow.engine.clients.context import positions_topic
from onceflow.engine.clients.offset_backup import record_of
from onceflow.engine.clients.upgrade_metadata import Note
from onceflow.engine.clients.upgrade_role import role_note
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.producer import Outgoing, ToolWriter

_TIMEOUT_MS: Final = 10_000
"""Transaction timeout. A command that is killed in a step hides later notes for this long."""


def roles_id(version: str) -> str:
    """Return the transactional id with which roles are changed while a version is active."""
    return f"{version}.succession"


def take_roles(
    config: ClientConfig, active: str, standby: str, manifest: Manifest | None
) -> ToolWriter:
    """Fence all other writers of roles, and return the new one. Blocks; read the roles afterwards.

    Release c43723ae uses the id of the version whose name sorts first. That id is always fenced,
    and it is the one to hold if the active version has no ``manifest``, as on that release.
    """
    former = min(active, standby)
    holder = former if manifest is None else active
    if holder != former:
        with ToolWriter(config, roles_id(former)) as fence:
            fence.take_over()
    with ExitStack() as undo:
        writer = undo.enter_context(ToolWriter(config, roles_id(holder), timeout_ms=_TIMEOUT_MS))
        writer.take_over()
        undo.pop_all()
    return writer


def give_roles(
    writer: ToolWriter,
    roles: Mapping[str, Role],
    stages: Mapping[str, Stage],
    notes: Mapping[str, Iterable[Note]] | None = None,
) -> None:
    """Change the stages of both versions. Blocks; raises as `ToolWriter.write`.

    Args:
        writer: as `take_roles` returned it.
        roles: the current roles, by application id. The new ones get a higher number.
        stages: the new stages.
        notes: further notes for each version. They precede its role, so that a reader that sees
            the role also sees them.
    """
    number = max(role.number for role in roles.values()) + 1
    names = sorted(stages)
    writer.write(
        Outgoing(positions_topic(name), 0, *record_of(*note))
        for name, other in zip(names, reversed(names), strict=True)
        for note in (*(notes or {}).get(name, ()), role_note(Role(stages[name], other, number)))
    )
