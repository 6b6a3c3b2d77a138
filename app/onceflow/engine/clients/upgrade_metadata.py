"""The records of a blue/green upgrade that carries state, in a version's offset backup topic.

`decisions.upgrade.manifest` defines their contents, which are stored as JSON. Like all notes, they
have the form of a position in a topic that cannot exist, so earlier releases ignore them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, TypeAlias, TypeVar

import msgspec

from onceflow.decisions.commit.marker import KeptPosition
from onceflow.decisions.upgrade.manifest import CopyPosition, Deactivation, Manifest, StandbyPlan
from onceflow.ids import Partition

Notes: TypeAlias = Mapping[Partition, KeptPosition]
Note: TypeAlias = tuple[Partition, KeptPosition]

T = TypeVar("T")

_MANIFEST: Final = Partition("manifest ", 0)
_PLAN: Final = Partition("standby plan ", 0)
_DEACTIVATION: Final = Partition("deactivation ", 0)
_COPY: Final = "copy "


def json_note(key: Partition, content: object) -> Note:
    """Return a note with JSON content; the topic name of ``key`` must contain a space."""
    text = msgspec.json.encode(content, order="deterministic").decode()
    return key, KeptPosition("", 0, text, is_last=False)


def read_json_note(notes: Notes, key: Partition, kind: type[T]) -> T | None:
    """Return the content of a `json_note`, or None if there is no such note."""
    note = notes.get(key)
    return None if note is None else msgspec.json.decode(note.metadata, type=kind)


def manifest_note(manifest: Manifest) -> Note:
    return json_note(_MANIFEST, manifest)


def manifest_in(notes: Notes) -> Manifest | None:
    """Return the manifest of a version; None if it has only run on earlier releases."""
    return read_json_note(notes, _MANIFEST, Manifest)


def deactivation_note(deactivation: Deactivation) -> Note:
    return json_note(_DEACTIVATION, deactivation)


def deactivation_in(notes: Notes) -> Deactivation:
    """Return the last deactivation of a version; its period is 0 if there was none."""
    return read_json_note(notes, _DEACTIVATION, Deactivation) or Deactivation(0)


def plan_note(plan: StandbyPlan) -> Note:
    return json_note(_PLAN, plan)


def plan_in(notes: Notes) -> StandbyPlan | None:
    """Return the plan that a version has published since it was last deactivated, if any."""
    plan = read_json_note(notes, _PLAN, StandbyPlan)
    return plan if plan is not None and plan.period == deactivation_in(notes).period else None


def copy_note(source: Partition, position: CopyPosition) -> Note:
    """Return the note with the position in ``source``, a partition of the other's changelog."""
    return json_note(Partition(_COPY + source.topic, source.number), position)


def copy_position_in(notes: Notes, source: Partition, period: int) -> CopyPosition | None:
    """Return how far ``source`` has been copied in a period; None if copying has not begun."""
    key = Partition(_COPY + source.topic, source.number)
    position = read_json_note(notes, key, CopyPosition)
    return position if position is not None and position.period == period else None


def standby_keys(notes: Notes) -> Iterator[Partition]:
    """Yield the keys of the notes that describe a standby's tables; a reset must delete them."""
    for key in notes:
        if key in {_PLAN, _DEACTIVATION} or key.topic.startswith(_COPY):
            yield key
