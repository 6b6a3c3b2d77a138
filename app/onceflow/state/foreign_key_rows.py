"""Rows and records of joins by a foreign key: questions of left rows, and their last answers.

Each begins with JSON or plain words, so that people can read the stored rows and sent records.
"""

from __future__ import annotations

from typing import NamedTuple

import orjson

from onceflow.decisions.joins.table_join import Answer, Asked, Question, Stretch


class Asker(NamedTuple):
    """A left row that asks for a right one."""

    wanted: bytes
    number: int
    key: bytes


def _spelled(key: bytes) -> bytes:
    """Return a key as JSON; other bytes give other JSON."""
    try:
        return orjson.dumps(key.decode())
    except UnicodeDecodeError:
        return orjson.dumps([key.hex()])


def _read(spelled: str | list[str]) -> bytes:
    return spelled.encode() if isinstance(spelled, str) else bytes.fromhex(spelled[0])


def pack_asker(asker: Asker) -> bytes:
    """Encode an asker as a key: ``["asks", key of the right row, partition, key of the left]``."""
    return b'["asks",%b,%d,%b]' % (_spelled(asker.wanted), asker.number, _spelled(asker.key))


def unpack_asker(row_key: bytes) -> Asker:
    """Decode what `pack_asker` returned."""
    _, wanted, number, key = orjson.loads(row_key)
    return Asker(_read(wanted), number, _read(key))


def askers_of(wanted: bytes) -> Stretch:
    """Return the range of keys of all left rows that ask for a right row."""
    start = b'["asks",%b,' % _spelled(wanted)
    return start, start[:-1] + b"-"


ASKERS: Stretch = b'["asks",', b'["asks-'
"""The range of all askers' rows."""

UNTOLD: Stretch = b'["left",', b'["left-'
"""The range of the rows that `untold_key` names; they sort behind those of askers."""


def untold_key(wanted: bytes) -> bytes:
    """Return the key of the row that says which askers have yet to get a change."""
    return b'["left",%b]' % _spelled(wanted)


def wanted_of(row_key: bytes) -> bytes:
    """Return the key of the right row that `untold_key` was given."""
    return _read(orjson.loads(row_key)[1])


def pack_stretches(stretches: tuple[Stretch, ...]) -> bytes:
    """Encode ranges of keys."""
    return orjson.dumps([(start.decode(), stop.decode()) for start, stop in stretches])


def unpack_stretches(row: bytes) -> tuple[Stretch, ...]:
    """Decode what `pack_stretches` returned."""
    return tuple([(start.encode(), stop.encode()) for start, stop in orjson.loads(row)])


def pack_asked(asked: Asked) -> bytes:
    """Encode a question with its answer: a line of each, and the right row."""
    (key, number, version), answer, right = asked
    return b"%d %d %b\n%b\n%b" % (number, version, _spelled(key), _WORDS[answer], right or b"")


def unpack_asked(row: bytes) -> Asked:
    """Decode what `pack_asked` returned."""
    question, word, right = row.split(b"\n", 2)
    number, version, key = question.split(b" ", 2)
    answer = _ANSWERS[word]
    return Asked(
        Question(_read(orjson.loads(key)), int(number), int(version)),
        answer,
        right if answer is Answer.FOUND else None,
    )


def is_same_question(row: bytes, other: bytes) -> bool:
    """Return whether two rows of `pack_asked` have the same question."""
    return other.startswith(row[: row.index(b"\n") + 1])


_WORDS = {answer: answer.encode() for answer in Answer}
_ANSWERS = {word: answer for answer, word in _WORDS.items()}
