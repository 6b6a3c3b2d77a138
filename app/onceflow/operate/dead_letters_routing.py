"""Decides which version of an application gets a replayed dead letter.

`engine.clients.lineage` has the rules. A record that failed in the active version goes to the
version that is active now, and a record that failed in shadow mode only to its own standby.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING

import orjson

from onceflow.decisions.known_topics import KnownTopic
from onceflow.engine.clients.lineage import ObsoleteLetters, repair_id_in
from onceflow.engine.clients.positions import known_topics
from onceflow.engine.clients.upgrade_notes import manifest_in, plan_in
from onceflow.engine.records.dead_letters import is_shadow_failure
from onceflow.operate.upgrade.lineage import Family

if TYPE_CHECKING:
    from onceflow.operate.dead_letters import Letter


@dataclass(frozen=True)
class Routing:
    """Where the records in the dead-letter queue of version ``owner`` belong."""

    family: Family
    owner: str

    @cached_property
    def obsolete(self) -> ObsoleteLetters:
        return ObsoleteLetters(self.family.bequest)

    @cached_property
    def is_shared(self) -> bool:
        """Whether other versions may read the replayed records."""
        family = self.family
        return len({self.owner, *family.former, *family.standbys()}) > 1

    def is_repair(self, letter: Letter) -> bool:
        """Return whether a record failed in shadow mode."""
        # Release c43723ae does not record the mode.
        return _says_shadow(letter) or not self.family.was_active(self.owner)

    def is_too_late(self, letter: Letter) -> bool:
        """Return whether a record failed in the shadow mode of a version that is now active."""
        return _says_shadow(letter) and self.owner == self.family.active

    def recipient(self, letter: Letter) -> str:
        """Return the id of the version that has to process the replayed record."""
        return self.owner if letter.sink or self.is_repair(letter) else self.family.active

    def address(self, letter: Letter) -> str:
        """Return the address in the header of the replayed record."""
        if _says_shadow(letter):
            return repair_id_in(self.owner, self.family.notes[self.owner])
        return self.recipient(letter)

    def is_read(self, letter: Letter, topic: str) -> bool:
        """Return whether the recipient of a record has read its topic."""
        return topic in self._topics[self.recipient(letter)]

    @cached_property
    def _topics(self) -> dict[str, dict[str, KnownTopic]]:
        return {name: known_topics(notes) for name, notes in self.family.notes.items()}

    def redirected(self, letter: Letter) -> Letter:
        """Return a letter from a repartition topic as if it came from the recipient's, if possible.

        Headers of onceflow name the topic that they are valid in, and cannot be moved.
        """
        origin = letter.origin
        topic = None if origin is None else self._counterparts.get(origin.topic)
        if origin is None or topic is None or self.recipient(letter) == self.owner:
            return letter
        named = {name for name, _ in letter.headers if name.startswith("onceflow-")}
        if not letter.is_whole or letter.readers is None or named - {"onceflow-replay-of"}:
            return letter
        readers = orjson.dumps([topic, *orjson.loads(letter.readers)[1:]]).decode()
        return replace(letter, origin=origin._replace(topic=topic), readers=readers)

    @cached_property
    def _counterparts(self) -> dict[str, str]:
        """The active version's repartition topics, by the owner's that they replace.

        There are none if the active version has computed a table: it has then repartitioned and
        processed the original itself, because dead letters do not name the upstream record.
        """
        active, notes = self.family.active, self.family.notes
        plan = plan_in(notes[active])
        if self.family.role(self.owner).other != active or plan is None or plan.computed:
            return {}
        old, new = self._repartition_topics(self.owner), self._repartition_topics(active)
        return {old[each]: new[each] for each in old.keys() & new.keys()}

    def _repartition_topics(self, version: str) -> dict[tuple[str, int], str]:
        """Return a version's repartition topics, by their name without its id and their size."""
        manifest, known = manifest_in(self.family.notes[version]), self._topics[version]
        return {
            (name.removeprefix(f"{version}-"), known[name].partition_count): name
            for name in (() if manifest is None else manifest.repartition_topics)
            if name in known
        }


def _says_shadow(letter: Letter) -> bool:
    return letter.origin is not None and is_shadow_failure(letter.origin.topic, letter.readers)
