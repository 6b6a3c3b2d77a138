"""Decides whether an application finds its topics as it has left them.

Data directories remember that too (`engine.stores.topic_id_check`). What is decided here goes by
notes in Kafka, for a worker whose directory is new: without them it would take whatever it finds.
The notes do not replace the directories: they do not notice another cluster, and some applications
may not write them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from onceflow.decisions.rescale import Grown
from onceflow.errors import DataAtRisk
from onceflow.ids import is_same_topic


class KnownTopic(NamedTuple):
    """A topic as it was at some time."""

    topic_id: str
    partition_count: int


def changed(
    app_id: str,
    known: Mapping[str, KnownTopic],
    present: Mapping[str, KnownTopic],
    changelogs: Collection[str],
    grown: Mapping[str, Grown],
) -> DataAtRisk | None:
    """Return the error for an application whose topics have changed, or None.

    Args:
        app_id: the application.
        known: the topics when a worker last claimed partitions.
        present: the topics as they are.
        changelogs: those with rows, which lie where their keys belong. The partitions of others may
            be more: nothing of the application is in them.
        grown: topics whose partitions were added together with those of the state.
    """
    for name, now in sorted(present.items()):
        before = known.get(name, now)
        if not is_same_topic(before.topic_id, now.topic_id):
            return DataAtRisk(
                f"The topic {name} was deleted and recreated since {app_id} last ran. The "
                "committed offsets and state refer to the old topic, so records would be lost or "
                "counted incorrectly. No records were processed. Reset the application with "
                "'onceflow reset MODULE:APP --execute'. To keep the tables and resume at the "
                "previous offsets in all other topics, use 'onceflow reset MODULE:APP "
                "--keep-tables --to kept --execute'. See app/docs/troubleshooting.md."
            )
        at = grown.get(name)
        has_grown = at is not None and at.describes(*now)
        if name in changelogs and before.partition_count != now.partition_count and not has_grown:
            wanted = -(-now.partition_count // before.partition_count) * before.partition_count
            return DataAtRisk(
                f"The changelog {name} had {before.partition_count} partitions when {app_id} last "
                f"ran, and has {now.partition_count} now, so keys no longer map to the partitions "
                "that hold their state. No records were processed. Redistribute the state with "
                f"'onceflow rescale MODULE:APP {name}={wanted} --execute', which also works after "
                "partitions were added. See app/docs/rescaling.md."
            )
    return None
