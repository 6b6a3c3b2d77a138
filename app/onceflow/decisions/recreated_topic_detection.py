"""Detects topics that were recreated or gained partitions since the application last ran.

The check compares each topic's id and partition count with the values that the application saved in
Kafka, in metadata records. `engine.stores.topic_id_check` makes a similar comparison with the
values in the worker's data directory. Both checks are needed:

- Only this module's check protects a worker that has a new data directory.
- Only the other check detects a switch to a different Kafka cluster. It also works if the
  application lacks the permission to write the metadata records.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from onceflow.decisions.rescale_plan import RescaledTopic
from onceflow.errors import DataAtRisk
from onceflow.ids import is_same_topic


class RecordedTopicIdentity(NamedTuple):
    """The recorded id and partition count of a topic."""

    topic_id: str
    partition_count: int


def advise_rescale(topic: str, count: int) -> str:
    """Return the advice for any topic that another tool has grown to ``count`` partitions."""
    return (
        "Keep the workers stopped, and redistribute the state with 'onceflow rescale MODULE:APP "
        f"{topic}={count} --execute'. See 'onceflow docs rescaling'."
    )


def advise_rescale_of_input(topic: str, count: int) -> str:
    """Like `advise_rescale`, for a topic whose producers can spare the user the settling time."""
    return (
        f"Keep the workers stopped. Restart the producers of {topic}, so that they use the new "
        "count, and then redistribute the state with 'onceflow rescale MODULE:APP "
        f"{topic}={count} --execute --settled {topic}'. They need no restart if the topic grew "
        "more than three times their metadata.max.age.ms ago (15 minutes by default). The "
        "command prints the remaining steps. See 'onceflow docs rescaling'."
    )


def find_unsafe_topic_change(
    app_id: str,
    known: Mapping[str, RecordedTopicIdentity],
    present: Mapping[str, RecordedTopicIdentity],
    changelogs: Collection[str],
    rescaled: Mapping[str, RescaledTopic],
) -> DataAtRisk | None:
    """Return an error if a topic was recreated, or a changelog's partition count changed.

    Return None if all topics are safe to use.

    Args:
        app_id: The application id.
        known: The topics as they were when a worker last took ownership of partitions.
        present: The topics as they are now.
        changelogs: The changelog topics that hold table entries. Other topics may gain partitions.
        rescaled: The topics that gained partitions through ``onceflow rescale``. That change is
            safe, because the command also moved their state.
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
                f"--keep-tables --to kept --execute', with --offset {name}:PARTITION=OFFSET for "
                "the first unprocessed record of each partition. See "
                "'onceflow docs troubleshooting'."
            )
        at = rescaled.get(name)
        is_rescaled = at is not None and at.matches_topic(*now)
        if name in changelogs and before.partition_count != now.partition_count and not is_rescaled:
            return DataAtRisk(
                f"The changelog {name} had {before.partition_count} partitions when {app_id} last "
                f"ran, and has {now.partition_count} now, so keys no longer map to the partitions "
                "that hold their state. No records were processed. "
                f"{advise_rescale(name, now.partition_count)}"
            )
    return None
