"""Keeps a version that `onceflow upgrade finish` has removed from starting again.

Without its topics and offsets, it would look like a new application, and would repeat the output
of the whole input next to the active version.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING

from onceflow.engine.clients.offset_backup import Positions
from onceflow.engine.clients.upgrade_lineage import retired_in
from onceflow.engine.clients.upgrade_metadata import Notes
from onceflow.errors import ConfigError
from onceflow.ids import POSITIONS_SUFFIX

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.clients.topic_creation import Declarations


def base_name(app_id: str) -> str:
    """Return an application id without the suffix that ``version=`` adds."""
    return re.sub(r"-v[0-9]+$", "", app_id)


def check_not_retired(app_id: str, notes: Notes) -> None:
    """Raise a ConfigError if the notes of any version say that an application id is retired."""
    if active := retired_in(notes).get(app_id):
        raise ConfigError(
            f"{app_id} was removed by 'onceflow upgrade finish' when {active} was the active "
            "version, and its application id cannot be used again: its state is gone, and it "
            "would repeat earlier output. No records were processed. Remove this deployment, or "
            "give a new version a higher version= number. See app/docs/blue-green.md."
        )


async def namesakes(context: Context, clients: Clients) -> list[str]:
    """Return the other applications whose ids differ only in the version, as far as ACLs allow."""
    own, topics = str(context.app.conf.id), set[str]()
    with suppress(ConfigError):
        topics = {each.topic for each in await clients.admin.partitions()}
    ids = {
        each.removesuffix(POSITIONS_SUFFIX) for each in topics if each.endswith(POSITIONS_SUFFIX)
    }
    return sorted(each for each in ids - {own} if base_name(each) == base_name(own))


async def settled_notes(clients: Clients, declarations: Declarations, version: str) -> Notes:
    """Return the notes of a version without waiting for open transactions; empty if it has none."""
    positions = Positions(version, clients, declarations)
    exists = await clients.admin.topics([positions.topic])
    return await positions.read_ended_notes() if exists else {}


async def refuse_retired(context: Context, clients: Clients, declarations: Declarations) -> None:
    """Check an application id that has no offset backup topic against its other versions.

    Raises:
        ConfigError: the id is retired; exit 2.
    """
    for version in sorted(
        {*await namesakes(context, clients), context.settings.predecessor} - {""}
    ):
        notes: Notes = {}
        with suppress(ConfigError):  # The ACLs need not cover other applications.
            notes = await settled_notes(clients, declarations, version)
        check_not_retired(str(context.app.conf.id), notes)
