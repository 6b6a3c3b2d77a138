"""The open question about the last transaction.

After an unknown outcome or with a spent producer nothing begins before the producer is replaced,
which fences the old one, and the markers are read (INV-EPOCH-7). `Doubt` remembers why the markers
are read, and of which partitions.
"""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from enum import Enum, auto

from onceflow.decisions.commit.marker import CommittedOffset
from onceflow.errors import invariant
from onceflow.ids import Partition


class MarkerQuestion(Enum):
    """Why the markers are read."""

    NONE = auto()
    COMMITTED = auto()
    """The transaction is committed, but the producer is spent."""
    ABORTED = auto()
    """It is aborted, or was given up with its producer, which is spent."""
    OUTCOME = auto()
    """The pending transaction's outcome is unknown."""


class Doubt:
    """The open question about the last transaction; there is never more than one."""

    def __init__(self) -> None:
        self.question = MarkerQuestion.NONE
        """Raised by outcomes, answered by markers. Invariant: NONE whenever a transaction
        begins."""
        self._asked: frozenset[Partition] | None = None
        """Partitions whose markers are being read; None before the producer is replaced."""

    def ask(self, partitions: AbstractSet[Partition]) -> frozenset[Partition]:
        """Note the partitions whose markers are read, after the producer was replaced."""
        self._asked = frozenset(partitions)
        return self._asked

    def answer(
        self, markers: Mapping[Partition, CommittedOffset], lost: AbstractSet[Partition]
    ) -> dict[Partition, CommittedOffset]:
        """Check the markers that were read; return those of partitions that are still ours."""
        invariant(
            self._asked == frozenset(markers),
            "INV-EPOCH-7: commit markers must be read after fencing, for the requested partitions",
            asked=self._asked,
            read=set(markers),
        )
        self._asked = None
        return {each: found for each, found in markers.items() if each not in lost}

    def settle(self) -> MarkerQuestion:
        """Close the question, because it is answered or no partition is left; return it."""
        settled, self.question = self.question, MarkerQuestion.NONE
        return settled
