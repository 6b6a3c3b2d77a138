"""Stores the state of the last rescale, which is an increase of the partition count.

The state is kept in the second partition of the application's offset backup topic. That partition
is added at the first rescale, so a topic with one partition means that there has been no rescale.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import asdict, replace
from itertools import chain
from typing import Any, Final

import msgspec
import orjson

from onceflow.decisions.event_time.old_partition_times import OldPartitionTimes
from onceflow.decisions.rescale_plan import (
    Backlog,
    PartitionCopyProgress,
    RescaledTopic,
    RescaleStage,
    RescaleState,
)
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import LOG_START, ChangelogReader, poll_until_end

RESCALE_PARTITION: Final = 1
"""The partition of the offset backup topic that holds the state of the last rescale."""

RESCALE_KEY: Final = b'"growth"'

_FORMAT: Final = 1

_FORMAT_RETURNING: Final = 2
"""The format number that marks a stored rescale state as being undone."""


_FORMAT_SHUFFLED: Final = 3
"""The format from an application's first shuffle on."""


def encode_rescale_state(rescale: RescaleState) -> bytes:
    content: dict[str, Any] = {
        "format": _FORMAT_RETURNING if rescale.stage is RescaleStage.RETURNING else _FORMAT,
        "stage": rescale.stage,
        "since_ms": rescale.since_ms,
        "topics": _encode_topics(rescale.topics),
        "forms": rescale.forms,
        "copied": [[*partition, *copied] for partition, copied in rescale.copied.items()],
        "earlier": _encode_topics(rescale.earlier),
        "owners": rescale.owners,
    }
    if hashing := {
        name: each.omits_schema_id
        for name, each in {**rescale.earlier, **rescale.topics}.items()
        if each.is_hashing_known
    }:
        content["omits_schema_id"] = hashing
    if any(each.is_shuffled for each in (*rescale.topics.values(), *rescale.earlier.values())):
        content |= {
            "format": _FORMAT_SHUFFLED,
            "is_shuffle": rescale.is_shuffle,
            "backlogs": [[*partition, *each] for partition, each in rescale.backlogs.items()],
            "old_times": msgspec.to_builtins(rescale.old_times),
        }
    return orjson.dumps(content)


def _encode_topics(topics: Mapping[str, RescaledTopic]) -> dict[str, dict[str, Any]]:
    def encode(at: RescaledTopic) -> dict[str, Any]:
        omits = at.omits_schema_id and at.is_shuffled
        fields = asdict(replace(at, omits_schema_id=omits, is_hashing_known=False))
        return {field: value for field, value in fields.items() if value is not False}

    return {name: encode(each) for name, each in topics.items()}


def _decode_topics(content: Mapping[str, Any], field: str) -> dict[str, RescaledTopic]:
    topics = {name: RescaledTopic(**each) for name, each in content[field].items()}
    return topics | {
        name: replace(topics[name], omits_schema_id=omits, is_hashing_known=True)
        for name, omits in content.get("omits_schema_id", {}).items()
        if name in topics and not topics[name].is_shuffled
    }


def decode_rescale_state(value: bytes) -> RescaleState:
    content: dict[str, Any] = orjson.loads(value)
    if content["format"] not in (_FORMAT, _FORMAT_RETURNING, _FORMAT_SHUFFLED):
        raise DataAtRisk(
            "A newer version of onceflow rescaled this application and recorded that in a format "
            "that this version does not support. No records were processed. Run the newer version. "
            "See 'onceflow docs upgrading'."
        )
    return RescaleState(
        RescaleStage(content["stage"]),
        content["since_ms"],
        _decode_topics(content, "topics"),
        content["forms"],
        {
            Partition(topic, number): PartitionCopyProgress(*at)
            for topic, number, *at in content["copied"]
        },
        _decode_topics(content, "earlier"),
        content.get("owners", ()),  # earlier versions do not write them
        content.get("is_shuffle", False),
        {Partition(topic, n): Backlog(*each) for topic, n, *each in content.get("backlogs", ())},
        msgspec.convert(content.get("old_times", ()), tuple[OldPartitionTimes, ...]),
    )


def read_rescale_record(
    open_reader: Callable[[Mapping[Partition, int]], ChangelogReader], topic: str
) -> RescaleState | None:
    """Read the state of the last rescale from the offset backup topic. This call blocks.

    Return None if no state is stored.
    """
    known: RescaleState | None = None
    with closing(open_reader({Partition(topic, RESCALE_PARTITION): LOG_START})) as reader:
        for run in chain.from_iterable(poll_until_end(reader)):
            for key, value in zip(run.keys, run.values, strict=True):
                if key == RESCALE_KEY and value is not None:
                    known = decode_rescale_state(value)
    return known
