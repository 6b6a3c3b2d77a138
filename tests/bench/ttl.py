"""The input of the TTL benchmark, the state that it must leave, and the goals.

Each record has a new id, and is one millisecond after the previous one. A TTL of N milliseconds
therefore keeps N ids.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from bench.load import START_MS, fill
from bench.topics import PARTITIONS, make_topics
from onceflow.kafka.partitioner import partitions_for

ID_BYTES, ID_COUNT = 16, 1 << 64
SCATTER = 0x9E3779B97F4A7C15
"""An odd multiplier, which puts the ids in no order and can be inverted."""

UNSCATTER = pow(SCATTER, -1, ID_COUNT)
CHUNK = 100_000
ABSENT, COUNTED_ONCE, MISCOUNTED = range(3)

MIN_THROUGHPUT_RATIO = 0.7
MAX_GROWTH = 1.25
"""The limit for `growth`. A size that is proportional to the input has a growth of 2."""

MIN_JUDGED_KEEP, MIN_JUDGED_TURNOVERS = 1_000_000, 10
"""Growth is judged only from this size on. In a smaller run, caches and memtables still fill."""

ChangelogChunk = tuple[Sequence[bytes], Sequence[bytes | None]]


def make_id(number: int) -> bytes:
    """Return the id of the record with this number."""
    return b"%016x" % (number * SCATTER % ID_COUNT)


def fill_ids(bootstrap: str, topic: str, ids: int) -> None:
    """Create the input topic, and write one record per id."""

    def record(number: int) -> dict[str, object]:
        key = make_id(number)
        return {"key": key, "value": b'{"id":"%s"}' % key, "timestamp": START_MS + number}

    make_topics(bootstrap, [topic])
    fill(bootstrap, topic, ids, record)


def numbers_by_partition(ids: int) -> list[array[int]]:
    """Return the record numbers in each input partition, in the order of their offsets."""
    partitions = [array("I") for _ in range(PARTITIONS)]
    for start in range(0, ids, CHUNK):
        numbers = range(start, min(ids, start + CHUNK))
        places = partitions_for(map(make_id, numbers), PARTITIONS)
        for number, place in zip(numbers, places, strict=True):
            partitions[place].append(number)
    return partitions


def expected_state(
    partitions: Sequence[Sequence[int]], offsets: Mapping[int, int], keep: int | None
) -> bytearray:
    """Return the state of each id after the committed offsets. ``keep`` is None without a TTL."""
    state = bytearray(sum(map(len, partitions)))
    for place, numbers in enumerate(partitions):
        read = numbers[: offsets[place]]
        first_live = bisect_right(read, read[-1] - keep) if read and keep else 0
        for number in read[first_live:]:
            state[number] = COUNTED_ONCE
    return state


@dataclass(frozen=True)
class ChangelogFormat:
    """Where the id starts in a changelog key, and where the JSON starts in a value."""

    id_start: int
    json_start: int
    marker_key: bytes | None = None
    """The key of a record that is not an entry."""

    def replay(self, chunks: Iterable[ChangelogChunk], ids: int) -> bytearray:
        """Return the state of each id at the end of a changelog.

        Raises:
            ValueError: a key does not have the id of an input record.
        """
        state = bytearray(ids)
        start, stop, json_start = self.id_start, self.id_start + ID_BYTES, self.json_start
        for keys, values in chunks:
            for key, value in zip(keys, values, strict=True):
                if key == self.marker_key:
                    continue
                number = int(key[start:stop], 16) * UNSCATTER % ID_COUNT
                if number >= ids:
                    raise ValueError(f"the changelog has the unknown key {key!r}")
                if value is None:
                    state[number] = ABSENT
                else:
                    is_one = value[json_start:].rstrip() == b"1"
                    state[number] = COUNTED_ONCE if is_one else MISCOUNTED
        return state


ONCEFLOW_FORMAT = ChangelogFormat(id_start=1, json_start=0)
QUIX_FORMAT = ChangelogFormat(id_start=0, json_start=8, marker_key=b"__ttl_migration_done__")


def count_wrong(expected: bytearray, found: bytearray) -> int:
    """Return the number of ids that are missing, miscounted, or left after their expiry."""
    return 0 if expected == found else sum(a != b for a, b in zip(expected, found, strict=True))


def growth(peaks: Sequence[float]) -> float:
    """Return the peak of the second half of a run, divided by the peak of the first half."""
    half = len(peaks) // 2
    return max(peaks[half:]) / max(peaks[:half])


def is_growth_judged(ids: int, keep: int) -> bool:
    """Return whether a run is large enough for memory and disk use to level off."""
    return keep >= MIN_JUDGED_KEEP and ids >= MIN_JUDGED_TURNOVERS * keep
