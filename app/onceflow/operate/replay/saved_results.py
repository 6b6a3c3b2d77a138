"""Saves the output and table changes of a replay to a file, and compares two such files.

Each result is one line of JSON, and equal results give identical lines. To save memory, the
comparison keeps only a hash of each line.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from hashlib import blake2b
from pathlib import Path
from shutil import copyfileobj
from typing import Any, NamedTuple

import orjson

from onceflow.errors import ConfigError
from onceflow.operate.records.in_memory_app_runner import DecodedDeadLetter, DecodedOutputRecord
from onceflow.operate.replay.runner import ReplayedInputRecord
from onceflow.operate.replay.state_comparison import ChangedEntry
from onceflow.serialization.json_parsing import encode_plain_json
from onceflow.state.data_files import describe_access_remedy, open_private_file


class SavedReplayHeader(NamedTuple):
    """The first line of a file with saved replay results. It identifies the replayed period.

    Fields:
        app: the application id.
        from_ms, until_ms: the range of commit times that were replayed.
        noted: the offset up to which the replay checkpoint topic was read. Two replays with the
            same value process the same records.
        unsteady: the topics and tables whose results are nondeterministic.
    """

    app: str
    from_ms: int
    until_ms: int
    noted: int
    unsteady: tuple[str, ...] = ()


def encode_result_line(
    result: DecodedOutputRecord | DecodedDeadLetter | ReplayedInputRecord | ChangedEntry,
) -> bytes:
    """Encode a replay result as a JSON line, without its timestamp."""
    document = result._asdict()
    document.pop("timestamp_ms", None)
    return encode_plain_json(document) + b"\n"


def encode_header_line(header: SavedReplayHeader) -> bytes:
    """Encode the header as the first line of a saved replay."""
    return orjson.dumps(header._asdict()) + b"\n"


def replace_saved_header(path: Path, header: SavedReplayHeader) -> None:
    """Replace the header line of a saved replay."""
    fresh = path.with_name(f"{path.name}.new")
    with path.open("rb") as old, open_private_file(fresh) as file:
        old.readline()
        file.write(encode_header_line(header))
        copyfileobj(old, file)
    fresh.replace(path)


def read_saved_header(path: Path) -> SavedReplayHeader:
    """Return the header of a saved replay.

    Raises:
        ConfigError: the file is unreadable, or is not a saved replay.
    """
    try:
        with path.open("rb") as file:
            found = orjson.loads(file.readline())
        return SavedReplayHeader(**found | {"unsteady": tuple(found["unsteady"])})
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ConfigError(
            f"Cannot read {path} as a file written by 'onceflow replay --save': {error}. Nothing "
            f"was done.{describe_access_remedy(error)}"
        ) from error


class ReplayResultDifference(NamedTuple):
    """A result that appears in only one of two compared replays."""

    name: str
    is_new: bool
    result: dict[str, Any]


def diff_saved_results(
    before: Path, after: Path, excluded: Collection[str] = ()
) -> Iterator[ReplayResultDifference]:
    """Compare two files of replay results, and yield the results that only one file has.

    Results of the topics and tables in ``excluded`` are skipped.
    """
    counts = Counter[bytes]()
    for path, sign in ((before, -1), (after, 1)):
        for line in _read_result_lines(path):
            digest = blake2b(line, digest_size=8).digest()
            counts[digest] += sign
            if not counts[digest]:
                del counts[digest]
    for path, sign in ((before, -1), (after, 1)):
        for line in _read_result_lines(path):
            digest = blake2b(line, digest_size=8).digest()
            if counts[digest] * sign > 0:
                counts[digest] -= sign
                result = orjson.loads(line)
                name = result.get("table") or result["topic"]
                if name not in excluded:
                    yield ReplayResultDifference(name, sign > 0, result)


def _read_result_lines(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        next(file)
        yield from file
