"""Keeps how an application's partitions grew, beside its positions.

The topic of positions gets a second partition when an application first gets more partitions. So
workers see at no cost that there is nothing to read, and earlier versions do not read it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing
from itertools import chain
from typing import Any, Final

import orjson

from onceflow.decisions.rescale import Copied, Grown, Growth, Stage
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import LOG_START, ChangelogReader, poll_on

GROWTH_PARTITION: Final = 1
"""The partition of the topic of positions that has the record."""

GROWTH_KEY: Final = b'"growth"'

_FORMAT: Final = 1

_FORMAT_RETURNING: Final = 2
"""While rows are on their way back. Earlier versions do not know that, and do not start."""


def encode_growth(growth: Growth) -> bytes:
    return orjson.dumps(
        {
            "format": _FORMAT_RETURNING if growth.stage is Stage.RETURNING else _FORMAT,
            "stage": growth.stage,
            "since_ms": growth.since_ms,
            "topics": growth.topics,
            "forms": growth.forms,
            "copied": [[*partition, *copied] for partition, copied in growth.copied.items()],
            "earlier": growth.earlier,
            "owners": growth.owners,
        }
    )


def decode_growth(value: bytes) -> Growth:
    content: dict[str, Any] = orjson.loads(value)
    if content["format"] not in (_FORMAT, _FORMAT_RETURNING):
        raise DataAtRisk(
            "A newer version of onceflow rescaled this application and recorded that in a format "
            "that this version does not support. No records were processed. Run the newer version. "
            "See app/docs/upgrading.md."
        )
    return Growth(
        Stage(content["stage"]),
        content["since_ms"],
        {name: Grown(**each) for name, each in content["topics"].items()},
        content["forms"],
        {Partition(topic, number): Copied(*at) for topic, number, *at in content["copied"]},
        {name: Grown(**each) for name, each in content["earlier"].items()},
        content.get("owners", ()),  # earlier versions do not write them
    )


def read_growth(
    open_reader: Callable[[Mapping[Partition, int]], ChangelogReader], topic: str
) -> Growth | None:
    """Return the last record in the topic of positions; None if there is none. Blocks."""
    known: Growth | None = None
    with closing(open_reader({Partition(topic, GROWTH_PARTITION): LOG_START})) as reader:
        for run in chain.from_iterable(poll_on(reader)):
            for key, value in zip(run.keys, run.values, strict=True):
                if key == GROWTH_KEY and value is not None:
                    known = decode_growth(value)
    return known
