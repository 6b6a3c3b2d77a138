"""Parses recorded histories: the requests of a store's clients, and their responses.

A history is a file of JSON lines ``{process, type, op, key, value, time}``. The ``type`` is one of:

- ``invoke``: the operation begins.
- ``ok``: the operation succeeded.
- ``fail``: the operation had no effect, and never will.
- ``info``: the outcome is unknown. The operation may take effect at any later time, or never. An
  operation without an end line counts as ``info``.

``op`` is ``read``, ``write`` or ``cas`` (compare-and-set). ``value`` is the written value of a
write, ``[expected, new]`` for a ``cas``, and the result on the ``ok`` line of a read. An unwritten
key has the value null.

Lines are ordered by ``time``, and then by their order in the file. The optional field ``replica``
identifies the replica that responded (see ``convergence``). Other fields are ignored. A malformed
line raises an error with its line number.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from pathlib import Path
from typing import cast

from onceflow_consensus.testing.datadriven_cases import EXIT_UNREADABLE
from onceflow_consensus.text_decoding import EncodingError, decode_text

INITIAL_VALUE = "null"
"""The value of a key that was never written."""


class UncheckableHistoryError(Exception):
    """A recorded history of client operations cannot be checked.

    Correct the history file, or the program that recorded it.
    """


class OperationKind(Enum):
    """The type of a client operation."""

    READ = "read"
    WRITE = "write"
    CAS = "cas"


class OperationOutcome(Enum):
    """The outcome of a recorded client operation: successful or unknown.

    There is no value for failure, because failed operations had no effect and are discarded.
    """

    OK = "ok"
    UNKNOWN = "info"


@dataclass(frozen=True, slots=True)
class ClientOperation:
    """One client operation on one key, parsed from a history file.

    The file has one line for the start of the operation, and usually one for its end. Values are
    canonical JSON strings, so that they can be compared and hashed.

    Fields:
        value: the value read or written. It is meaningless for a read of unknown outcome.
        expected: the expected value of a compare-and-set; ``INITIAL_VALUE`` for other operations.
        invoked, returned: the positions of the start line and the end line, when all lines are
            sorted by time. ``returned`` is None if the outcome is unknown.
        began, ended: the timestamps of those two lines, for display.
        replica: the replica that responded, if recorded.
    """

    process: str
    op: OperationKind
    key: str
    value: str
    outcome: OperationOutcome
    invoked: int
    returned: int | None = None
    expected: str = INITIAL_VALUE
    began: float = 0
    ended: float | None = None
    replica: str | None = None

    @property
    def is_update(self) -> bool:
        return self.op is not OperationKind.READ

    def describe(self) -> str:
        """Return a one-line description of the operation."""
        what = {
            OperationKind.READ: f"read {self.value}",
            OperationKind.WRITE: f"write {self.value}",
            OperationKind.CAS: f"cas {self.expected} to {self.value}",
        }[self.op]
        end = "outcome unknown" if self.ended is None else f"to {self.ended:g}"
        return f"process {self.process}: {what}, key {self.key}, from {self.began:g} {end}"


@dataclass(frozen=True, slots=True)
class _HistoryLine:
    number: int
    process: str
    type: str
    op: OperationKind
    key: str
    value: object
    time: float
    replica: str | None


_TYPES = ("invoke", "ok", "fail", "info")
_OPS = ("read", "write", "cas")
_FIELDS = ("process", "type", "op", "key", "time")


def parse_history(text: str) -> list[ClientOperation]:
    """Parse a history, and return its operations in the order in which they began.

    Operations that are known to have failed are omitted.
    """
    lines = [
        _parse_history_line(number, line)
        for number, line in enumerate(text.split("\n"), 1)
        if line.strip()
    ]
    lines.sort(key=lambda line: line.time)
    running: dict[str, ClientOperation] = {}
    operations: list[ClientOperation] = []
    for position, line in enumerate(lines):
        if line.type == "invoke":
            if line.process in running:
                raise _create_line_error(
                    line.number, f"process {line.process} has not ended the one before"
                )
            running[line.process] = _begin_operation(line, position)
            continue
        begun = running.pop(line.process, None)
        if begun is None:
            raise _create_line_error(
                line.number, f"process {line.process} ends what it has not begun"
            )
        ended = _complete_operation(begun, line, position)
        if ended is not None:
            operations.append(ended)
    operations.extend(running.values())
    return sorted(operations, key=lambda operation: operation.invoked)


def _create_line_error(number: int, problem: str) -> UncheckableHistoryError:
    return UncheckableHistoryError(f"line {number}: {problem}")


def encode_canonical_json(value: object) -> str:
    """Encode a JSON value as a canonical string.

    Two values give the same string if and only if they are equal.
    """
    return json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=False)


def _parse_json_number(text: str) -> float:
    """Parse a JSON float, converting whole numbers to int so that 1.0 equals 1."""
    value = float(text)
    return int(value) if value.is_integer() else value


def _is_finite_time(time: float) -> bool:
    """Return whether a timestamp is finite.

    An integer is always finite, even if it is too large for a float.
    """
    return isinstance(time, int) or math.isfinite(time)


def _parse_history_line(number: int, text: str) -> _HistoryLine:
    try:
        parsed = cast("object", json.loads(text, parse_float=_parse_json_number))
    except (ValueError, RecursionError) as error:
        raise _create_line_error(number, f"not JSON: {error}") from error
    if not isinstance(parsed, dict):
        raise _create_line_error(number, "not a JSON object")
    fields = cast("dict[str, object]", parsed)
    missing = [name for name in _FIELDS if name not in fields]
    if missing:
        raise _create_line_error(number, f"the field {missing[0]!r} is missing")
    kind, op, time = fields["type"], fields["op"], fields["time"]
    if kind not in _TYPES:
        raise _create_line_error(number, f"unknown type {kind!r}")
    if op not in _OPS:
        raise _create_line_error(number, f"unknown op {op!r}")
    if isinstance(time, bool) or not isinstance(time, int | float) or not _is_finite_time(time):
        raise _create_line_error(number, "the time is not a number")
    needs_value = (kind, op) in {("invoke", "write"), ("invoke", "cas"), ("ok", "read")}
    if needs_value and "value" not in fields:
        raise _create_line_error(number, "the field 'value' is missing")
    replica = fields.get("replica")
    return _HistoryLine(
        number,
        encode_canonical_json(fields["process"]),
        str(kind),
        OperationKind(op),
        encode_canonical_json(fields["key"]),
        fields.get("value"),
        time,
        None if replica is None else encode_canonical_json(replica),
    )


def _begin_operation(line: _HistoryLine, position: int) -> ClientOperation:
    value, expected = INITIAL_VALUE, INITIAL_VALUE
    if line.op is OperationKind.CAS:
        expected, value = _parse_cas_values(line)
    elif line.op is OperationKind.WRITE:
        value = encode_canonical_json(line.value)
    return ClientOperation(
        process=line.process,
        op=line.op,
        key=line.key,
        value=value,
        outcome=OperationOutcome.UNKNOWN,
        invoked=position,
        expected=expected,
        began=line.time,
    )


def _parse_cas_values(line: _HistoryLine) -> tuple[str, str]:
    pair = cast("list[object]", line.value) if isinstance(line.value, list) else []
    if len(pair) != 2:  # noqa: PLR2004 - expected and new value
        raise _create_line_error(line.number, "the value of a cas is [expected, new]")
    return encode_canonical_json(pair[0]), encode_canonical_json(pair[1])


def _complete_operation(
    begun: ClientOperation, line: _HistoryLine, position: int
) -> ClientOperation | None:
    """Combine a started operation with the history line that ends it.

    Return the completed operation, or None if the operation failed without effect.
    """
    if (line.op, line.key) != (begun.op, begun.key):
        raise _create_line_error(
            line.number, f"process {line.process} ends another operation than it began"
        )
    if line.type == "fail":
        return None
    if line.type == "info":
        return begun
    if begun.is_update and line.value is not None:
        reported = (
            _parse_cas_values(line)
            if line.op is OperationKind.CAS
            else (INITIAL_VALUE, encode_canonical_json(line.value))
        )
        if reported != (begun.expected, begun.value):
            raise _create_line_error(
                line.number, f"process {line.process} ends it with another value"
            )
    return replace(
        begun,
        value=begun.value if begun.is_update else encode_canonical_json(line.value),
        outcome=OperationOutcome.OK,
        returned=position,
        ended=line.time,
        replica=line.replica,
    )


def group_operations_by_key(
    operations: Sequence[ClientOperation],
) -> dict[str, list[ClientOperation]]:
    """Return the operations of each key, in the order in which they began."""
    keys: dict[str, list[ClientOperation]] = {}
    for operation in operations:
        keys.setdefault(operation.key, []).append(operation)
    return keys


def run_history_checker(
    name: str, check: Callable[[list[ClientOperation]], tuple[int, str]], arguments: Sequence[str]
) -> int:
    """Run a checker as a command: read a history file, check it, and print the verdict.

    Args:
        name: The checker's module name, for the usage message.
        check: Takes the client operations in the file, and returns ``(exit code, verdict)``.
        arguments: The command-line arguments. The only argument is the path of the file.

    Returns:
        The exit code: 0 if the history is valid, 1 if it is invalid, 2 if it cannot be checked.
    """
    if len(arguments) != 1:
        sys.stderr.write(f"usage: python -m onceflow_consensus.testing.{name} FILE\n")
        return EXIT_UNREADABLE
    path = Path(arguments[0])
    try:
        code, verdict = check(parse_history(decode_text(path.read_bytes())))
    except (OSError, EncodingError, UncheckableHistoryError) as error:
        sys.stderr.write(f"unreadable {path}: {error}\n")
        return EXIT_UNREADABLE
    sys.stdout.write(verdict + "\n")
    return code
