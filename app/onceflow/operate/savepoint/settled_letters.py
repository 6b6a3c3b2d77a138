"""Lists the dead letters that must not be replayed after a savepoint is restored."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.cross_version_dead_letters import build_obsolete_dead_letter_records
from onceflow.operate.savepoint.manifest import InputKind, SavedInput
from onceflow.operate.upgrade.dead_letter_impact import read_agent_failures
from onceflow.operate.upgrade_version_history import read_version_family

if TYPE_CHECKING:
    from onceflow.engine.metadata.store import MetadataRecords
    from onceflow.engine.runtime.runtime import EngineRuntime
    from onceflow.operate.savepoint.cut import Cut


async def read_settled_letters(
    runtime: EngineRuntime, inputs: Sequence[SavedInput], cut: Cut
) -> MetadataRecords:
    """Return the obsolete ranges of all versions, and those of replays to internal topics.

    The savepoint includes the effects of these replays. Their receipts cannot prove that, because
    the restore of an earlier savepoint withdraws them.
    """
    family = await read_version_family(runtime)
    obsolete = family.inherited_metadata.select(kinds.OBSOLETE_DEAD_LETTERS)
    internal = {each.topic for each in inputs if each.kind is InputKind.INTERNAL}
    queue = runtime.context.dead_letter_topic
    if not (internal and any(end for each, end in cut.ends.items() if each.topic == queue)):
        return obsolete
    failures = await read_agent_failures(runtime, family, str(runtime.app.conf.id))
    replayed = {
        each
        for each in failures
        if each.was_replayed and each.replayed_ms <= cut.at_ms and each.source.topic in internal
    }
    return obsolete.with_records(build_obsolete_dead_letter_records(failures, replayed))
