"""Keeps what a replay has sent and stored in a file, and compares it with that of another program.

Each line is a JSON document, so that equal results are equal lines. Only hashes of them are kept in
memory.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from hashlib import blake2b
from pathlib import Path
from shutil import copyfileobj
from typing import Any, NamedTuple

import orjson

from onceflow.columns.json_parsing import plain_json
from onceflow.errors import ConfigError
from onceflow.operate.records.trial_run import Failed, Sent
from onceflow.operate.replay.runner import Taken
from onceflow.operate.replay.state_comparison import Row


class Span(NamedTuple):
    """The first line of a file: which past it is about.

    Fields:
        app: id of the application.
        from_ms, until_ms: time of the commits that were replayed.
        noted: see `operate.replay.state_history.Past`.
        unsteady: topics and tables that differ by themselves, with each run.
    """

    app: str
    from_ms: int
    until_ms: int
    noted: int
    unsteady: tuple[str, ...] = ()


def line_of(result: Sent | Failed | Taken | Row) -> bytes:
    """Return a result as a line of the file."""
    document = result._asdict()
    document.pop("timestamp_ms", None)
    return plain_json(document) + b"\n"


def first_line(span: Span) -> bytes:
    """Return the line with which a file begins."""
    return orjson.dumps(span._asdict()) + b"\n"


def begin_anew(path: Path, span: Span) -> None:
    """Replace the first line of a file."""
    fresh = path.with_name(f"{path.name}.new")
    with path.open("rb") as old, fresh.open("wb") as file:
        old.readline()
        file.write(first_line(span))
        copyfileobj(old, file)
    fresh.replace(path)


def read_span(path: Path) -> Span:
    """Return the first line of a file.

    Raises:
        ConfigError: it is no such file.
    """
    try:
        with path.open("rb") as file:
            found = orjson.loads(file.readline())
        return Span(**found | {"unsteady": tuple(found["unsteady"])})
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ConfigError(
            f"Cannot read {path} as a file written by 'onceflow replay --save': {error}. Nothing "
            "was done."
        ) from error


class Change(NamedTuple):
    """A result that only one of two replays has."""

    name: str
    is_new: bool
    result: dict[str, Any]


def changes(before: Path, after: Path, left_out: Collection[str] = ()) -> Iterator[Change]:
    """Yield what differs in two files, but for some topics and tables."""
    counts = Counter[bytes]()
    for path, sign in ((before, -1), (after, 1)):
        for line in _lines(path):
            digest = blake2b(line, digest_size=8).digest()
            counts[digest] += sign
            if not counts[digest]:
                del counts[digest]
    for path, sign in ((before, -1), (after, 1)):
        for line in _lines(path):
            digest = blake2b(line, digest_size=8).digest()
            if counts[digest] * sign > 0:
                counts[digest] -= sign
                result = orjson.loads(line)
                name = result.get("table") or result["topic"]
                if name not in left_out:
                    yield Change(name, sign > 0, result)


def _lines(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        next(file)
        yield from file
