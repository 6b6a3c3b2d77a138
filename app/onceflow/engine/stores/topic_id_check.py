"""Stops a worker if its local state was built from a different cluster or topic.

Committed offsets and local state are valid only for one cluster and its topics, so their ids are
stored next to the state stores. The worker stops if the cluster differs, a topic was recreated, or
a partition count changed. A worker with an empty data directory stores the current ids.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import orjson

from onceflow.decisions.recreated_topic_detection import advise_rescale
from onceflow.decisions.rescale_plan import RescaledTopic
from onceflow.errors import DataAtRisk
from onceflow.ids import NO_TOPIC_ID, is_same_topic
from onceflow.limits import TOPICS_CHECK_INTERVAL_S
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.state.data_files import read_file, replace_file

if TYPE_CHECKING:
    from onceflow.kafka.admin import TopicDescription

log = EventLogger(__name__)

FILE_NAME = "topics.json"
_FORMAT = 1


def advise_for_empty_topics(
    names: Collection[str], changelogs: Collection[str], outboxes: Collection[str]
) -> str:
    """Return the recovery steps for these deleted or recreated topics."""
    steps: list[str] = []
    if any(each in changelogs for each in names):
        steps.append(
            "Rewrite a changelog from the state stores: 'onceflow state repair MODULE:APP "
            "--execute'."
        )
    if any(each in outboxes for each in names):
        steps.append(
            "Continue an outbox without its lost rows: 'onceflow outbox resume MODULE:APP --to "
            "earliest --execute'."
        )
    if any(each not in changelogs and each not in outboxes for each in names):
        steps.append(
            "Start from scratch with empty tables: 'onceflow reset MODULE:APP --execute', or "
            "return to a savepoint: 'onceflow savepoint restore MODULE:APP LOCATION --execute'."
        )
    return f"{' '.join(steps)} Then remove {FILE_NAME} from the data directories of all machines."


class TopicIdGuard:
    """Checks that the cluster id, topic ids and partition counts have not changed."""

    def __init__(self, directory: Path, app: str) -> None:
        self._path = directory / FILE_NAME
        self._app = app
        self._pinned: _StoredClusterAndTopicIds | None = None
        """The cluster and topic ids from the file, cached in case the file is deleted."""

    def check(
        self,
        cluster_id: str,
        topics: Mapping[str, TopicDescription],
        rescaled: Mapping[str, RescaledTopic] | None = None,
        inputs: Mapping[str, int] | None = None,
        *,
        changelogs: Collection[str] = (),
        outboxes: Collection[str] = (),
    ) -> None:
        """Raise `DataAtRisk` if the cluster, a topic id or a partition count has changed.

        The ids of new topics are stored for later checks. The topics in ``rescaled`` may have
        gained partitions, because a rescale has redistributed their state. So may ``inputs``,
        whose growth `PartitionGrowthGuard` checks. It maps each to the count that a claim has
        stored in Kafka, or 0. The file must not get ahead of that, or a crash would hide a growth.
        """
        notice = "No records were processed." if self._pinned is None else _STOPPING_NOTICE
        pinned = self._pinned or _read_stored_topic_ids(self._path)
        before = dict(pinned.topics), pinned.cluster_id
        # Some managed services have no cluster id; there the topic ids suffice.
        if cluster_id and pinned.cluster_id and pinned.cluster_id != cluster_id:
            raise DataAtRisk(
                f"The local state in {self._path.parent} was built on the Kafka cluster "
                f"{pinned.cluster_id}, but the worker is connected to the cluster {cluster_id}, "
                f"which has different topics and offsets. {notice} Fix the broker address. If "
                "you are migrating on purpose, verify the group's offsets on the new cluster, then "
                "start with an empty data directory. See 'onceflow docs troubleshooting'."
            )
        for name, description in sorted(topics.items()):
            seen = (description.topic_id, description.partition_count)
            known = pinned.topics.setdefault(name, seen)
            if not is_same_topic(known[0], seen[0]):
                advice = advise_for_empty_topics([name], changelogs, outboxes)
                raise DataAtRisk(
                    f"The topic {name} was deleted and recreated since this application first read "
                    f"it (topic id {known[0]}, now {seen[0]}). The committed offsets and state of "
                    f"{self._app} refer to the old topic, so records would be lost or counted "
                    f"incorrectly. {notice} {advice} See 'onceflow docs troubleshooting'."
                )
            at = (rescaled or {}).get(name)
            is_rescaled = at is not None and at.matches_topic(*seen)
            if inputs and name in inputs and seen[1] > known[1] and not is_rescaled:
                seen = seen if inputs[name] >= seen[1] else (seen[0], known[1])
            elif known[1] != seen[1] and not is_rescaled:
                raise DataAtRisk(
                    self._format_partition_count_error(name, known[1], seen[1], notice)
                )
            pinned.topics[name] = (seen[0] if known[0] == NO_TOPIC_ID else known[0], seen[1])
        pinned.cluster_id = cluster_id or pinned.cluster_id
        if self._pinned is None or before != (pinned.topics, pinned.cluster_id):
            _write_stored_topic_ids(self._path, pinned)
        self._pinned = pinned

    def _format_partition_count_error(self, name: str, before: int, count: int, notice: str) -> str:
        return (
            f"The topic {name} had {before} partitions when this application first read it, and "
            f"has {count} now, so keys no longer map to the partitions that hold their state. "
            f"{notice} {advise_rescale(name, count)} If neither state nor ordering depends on "
            f"keys, remove {self._path} instead to accept the change."
        )


_STOPPING_NOTICE = (
    f"This worker is stopping; records that it read in up to {TOPICS_CHECK_INTERVAL_S:.0f} s after "
    "the change may have been committed."
)


@dataclass(slots=True)
class _StoredClusterAndTopicIds:
    cluster_id: str | None
    topics: dict[str, tuple[str, int]]


class _FileHeader(msgspec.Struct):
    format: int


def read_pinned_topics(directory: Path) -> Mapping[str, tuple[str, int]]:
    """Return the id and partition count that a data directory has stored for each topic."""
    return _read_stored_topic_ids(directory / FILE_NAME, is_quiet=True).topics


def unpin_topics(directory: Path, names: Collection[str]) -> None:
    """Make the workers of a data directory accept these topics with their present ids."""
    pinned = _read_stored_topic_ids(directory / FILE_NAME)
    if any(name in pinned.topics for name in names):
        pinned.topics = {name: at for name, at in pinned.topics.items() if name not in names}
        _write_stored_topic_ids(directory / FILE_NAME, pinned)


def _read_stored_topic_ids(path: Path, *, is_quiet: bool = False) -> _StoredClusterAndTopicIds:
    content = read_file(path)
    if content is None:
        return _StoredClusterAndTopicIds(None, {})
    try:
        version = msgspec.json.decode(content, type=_FileHeader).format
        if version == _FORMAT:
            return msgspec.json.decode(content, type=_StoredClusterAndTopicIds)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        if not is_quiet:
            log.warning(
                LogEvent.DATA_FILE_DAMAGED,
                path=str(path),
                error=str(error),
                meaning="the file is written again; the topics are still checked against the ids "
                "in the offset backup topic, as with an empty data directory",
            )
        return _StoredClusterAndTopicIds(None, {})
    raise DataAtRisk(
        f"{path} was written by another version of onceflow (format {version}; "
        f"this version reads format {_FORMAT}). No records were processed. Run the version "
        "that wrote the file, or verify that the topics have not changed and remove it."
    )


def _write_stored_topic_ids(path: Path, pinned: _StoredClusterAndTopicIds) -> None:
    content = {"format": _FORMAT, "cluster_id": pinned.cluster_id, "topics": pinned.topics}
    replace_file(path, orjson.dumps(content, option=orjson.OPT_INDENT_2 | orjson.OPT_SORT_KEYS))
