"""Stores the state of the last rescale, which is an increase of the partition count.

The state is kept in the second partition of the application's offset backup topic. That partition
is added at the first rescale, so a topic with one partition means that there has been no rescale.
Earlier onceflow releases read only the first partition, and never see the state.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing
from itertools import chain
from typing import Any, Final

import orjson

from onceflow.decisions.rescale_plan import (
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
"""The format number that marks a stored rescale state as being undone.

Earlier onceflow releases do not know this format, so their workers fail to start during the undo.
"""


def encode_rescale_state(rescale: RescaleState) -> bytes:
    return orjson.dumps(
        {
            "format": _FORMAT_RETURNING if rescale.stage is RescaleStage.RETURNING else _FORMAT,
            "stage": rescale.stage,
            "since_ms": rescale.since_ms,
            "topics": rescale.topics,
            "forms": rescale.forms,
            "copied": [[*partition, *copied] for partition, copied in rescale.copied.items()],
            "earlier": rescale.earlier,
            "owners": rescale.owners,
        }
    )


def decode_rescale_state(value: bytes) -> RescaleState:
    content: dict[str, Any] = orjson.loads(value)
    if content["format"] not in (_FORMAT, _FORMAT_RETURNING):
        raise DataAtRisk(
            "A newer version of onceflow rescaled this application and recorded that in a format "
            "that this version does not support. No records were processed. Run the newer version. "
            "See 'onceflow docs upgrading'."
        )
    return RescaleState(
        RescaleStage(content["stage"]),
        content["since_ms"],
        {name: RescaledTopic(**each) for name, each in content["topics"].items()},
        content["forms"],
        {
            Partition(topic, number): PartitionCopyProgress(*at)
            for topic, number, *at in content["copied"]
        },
        {name: RescaledTopic(**each) for name, each in content["earlier"].items()},
        content.get("owners", ()),  # earlier versions do not write them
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
