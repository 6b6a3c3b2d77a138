"""Names the cluster and the topics that an application's offsets and state belong to.

Committed offsets and local state are valid only for these. *Pins* lie beside the stores. If a topic
was deleted and made again, its partition count changed, or the cluster is another one, no worker
goes on. A worker with an empty directory writes new pins.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import orjson

from onceflow.decisions.rescale import Grown
from onceflow.environment import token_hex
from onceflow.errors import DataAtRisk
from onceflow.ids import NO_TOPIC_ID, is_same_topic
from onceflow.limits import TOPICS_LOOK_S

if TYPE_CHECKING:
    from onceflow.kafka.admin import TopicDescription

FILE_NAME = "topics.json"
_FORMAT = 1


class Pins:
    """The cluster and the topics of an application, as they were when it first read them."""

    def __init__(self, directory: Path, app: str) -> None:
        self._path = directory / FILE_NAME
        self._app = app
        self._pinned: _Pinned | None = None
        """Kept, because a file that is removed must not make a running worker accept a change."""

    def check(
        self,
        cluster_id: str,
        topics: Mapping[str, TopicDescription],
        grown: Mapping[str, Grown] | None = None,
    ) -> None:
        """Compare cluster and topics with the pins; pin new topics.

        ``grown`` are the topics whose partitions were added together with those of the state.
        """
        consumed = "No records were processed." if self._pinned is None else _CONSUMED
        pinned = self._pinned or _read(self._path)
        before = dict(pinned.topics), pinned.cluster_id
        # Some managed services have no cluster id; there the topic ids suffice.
        if cluster_id and pinned.cluster_id and pinned.cluster_id != cluster_id:
            raise DataAtRisk(
                f"The local state in {self._path.parent} was built on the Kafka cluster "
                f"{pinned.cluster_id}, but the worker is connected to the cluster {cluster_id}, "
                f"which has different topics and offsets. {consumed} Fix the broker address. If "
                "you are migrating on purpose, verify the group's offsets on the new cluster, then "
                "start with an empty data directory. See app/docs/troubleshooting.md."
            )
        for name, description in sorted(topics.items()):
            seen = (description.topic_id, description.partition_count)
            known = pinned.topics.setdefault(name, seen)
            if not is_same_topic(known[0], seen[0]):
                raise DataAtRisk(
                    f"The topic {name} was deleted and recreated since this application first read "
                    f"it (topic id {known[0]}, now {seen[0]}). The committed offsets and state of "
                    f"{self._app} refer to the old topic, so records would be lost or counted "
                    f"incorrectly. {consumed} Reset the application with 'onceflow reset "
                    f"MODULE:APP --execute', then remove {self._path} on every other machine. See "
                    "app/docs/troubleshooting.md."
                )
            at = (grown or {}).get(name)
            has_grown = at is not None and at.describes(*seen) and seen[1] % known[1] == 0
            if known[1] != seen[1] and not has_grown:
                raise DataAtRisk(self._another_count(name, known[1], seen[1], consumed))
            pinned.topics[name] = (seen[0] if known[0] == NO_TOPIC_ID else known[0], seen[1])
        pinned.cluster_id = cluster_id or pinned.cluster_id
        if self._pinned is None or before != (pinned.topics, pinned.cluster_id):
            _write(self._path, pinned)
        self._pinned = pinned

    def _another_count(self, name: str, before: int, count: int, consumed: str) -> str:
        wanted = -(-count // before) * before
        return (
            f"The topic {name} had {before} partitions when this application first read it, and "
            f"has {count} now, so keys no longer map to the partitions that hold their state. "
            f"{consumed} Redistribute the state with 'onceflow rescale MODULE:APP {name}={wanted} "
            "--execute', which also works after partitions were added. If neither state nor "
            f"ordering depends on keys, remove {self._path} instead to accept the change. See "
            "app/docs/rescaling.md."
        )


_CONSUMED = (
    f"This worker is stopping; records that it read in up to {TOPICS_LOOK_S:.0f} s after the "
    "change may have been committed."
)


@dataclass(slots=True)
class _Pinned:
    cluster_id: str | None
    topics: dict[str, tuple[str, int]]


def _read(path: Path) -> _Pinned:
    if not path.exists():
        return _Pinned(None, {})
    content = orjson.loads(path.read_bytes())
    if content.get("format") != _FORMAT:
        raise DataAtRisk(
            f"{path} was written by another version of onceflow (format {content.get('format')}; "
            f"this version reads format {_FORMAT}). No records were processed. Run the version "
            "that wrote the file, or verify that the topics have not changed and remove it."
        )
    topics = {name: (topic_id, count) for name, (topic_id, count) in content["topics"].items()}
    return _Pinned(content["cluster_id"], topics)


def _write(path: Path, pinned: _Pinned) -> None:
    """Replace the file as a whole, so that a crash leaves the old or the new one."""
    content = {"format": _FORMAT, "cluster_id": pinned.cluster_id, "topics": pinned.topics}
    path.parent.mkdir(parents=True, exist_ok=True)
    fresh = path.with_suffix(f".{token_hex(4)}")
    fresh.write_bytes(orjson.dumps(content, option=orjson.OPT_INDENT_2 | orjson.OPT_SORT_KEYS))
    fresh.replace(path)
