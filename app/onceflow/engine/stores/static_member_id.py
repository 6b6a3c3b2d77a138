"""The name that a data directory gives its worker in the consumer group.

A group keeps the partitions of a member that it knows by name (``group.instance.id``) for a while,
and gives them back at once when the next process of that name joins; nobody else notices. So the
name lies beside the state of these partitions, as a file that its worker locks. Workers that share
a directory have a name each.

A name must not have two living members: Kafka fences the first when a second one joins. So a file
knows where it was made, and a copy of the directory makes a name of its own.

A group does not look at what a member reads that is back: it gets what the last process had, even
if the topics have more partitions now. So the file has both, also for a name by the settings.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from onceflow.environment import env, token_hex

_GIVEN = "given-"
_MADE = "worker-"


class _Note(Struct):
    """Contents of a name's file.

    Attributes:
        made: application, host and inode for which the name was made; "" for one by the settings.
        topics: what the group knows that the member reads, with the number of partitions: nothing
            before it first joins; None while that changes.
    """

    made: str
    topics: dict[str, int] | None


class LastingName:
    """A worker's name, held until ``release``."""

    def __init__(self, directory: Path, app: str) -> None:
        self._directory = directory / "names"
        self._app = app
        self._file = -1
        self._note = _Note("", {})

    def take(self, given: str | None) -> str | None:
        """Return the worker's name: ``given``, or one of the directory's that nobody holds.

        A directory that cannot keep names gives none, and the worker does without.
        """
        with suppress(OSError):
            self._directory.mkdir(parents=True, exist_ok=True)
            if given is not None:
                self._hold(self._directory / f"{_GIVEN}{given}")
                return given
            for path in sorted(self._directory.glob(f"{_MADE}*")):
                if self._hold(path):
                    return path.name
            while True:
                path = self._directory / f"{_MADE}{token_hex(4)}"
                if self._hold(path):
                    return path.name
        return given

    def _hold(self, path: Path) -> bool:
        """Lock a name's file; return whether the name is ours to use."""
        file = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
        is_ours = False
        try:
            env.lock_file(file)
            made = f"{self._app} {env.hostname()} {os.fstat(file).st_ino}"
            fresh = _Note("" if path.name.startswith(_GIVEN) else made, {})
            self._note = _read(file) or fresh
            is_ours = self._note.made == fresh.made
        except BlockingIOError:  # a living worker has it
            pass
        finally:
            if is_ours:
                self._file = file
                self._record(self._note.topics)
            else:
                os.close(file)
        return is_ours

    def begins_to_read(self, topics: Mapping[str, int]) -> bool:
        """Record a new subscription; return whether the last process of this name had another."""
        before = self._note.topics
        if before == topics:
            return False
        self._record(None)
        return before != {}

    def reads(self, topics: Mapping[str, int]) -> None:
        """Record that the group has assigned partitions by this subscription."""
        if self._note.topics != topics:
            self._record({**topics})

    def _record(self, topics: dict[str, int] | None) -> None:
        self._note.topics = topics
        if self._file >= 0:
            # A full disk costs a rebalance at the next start.
            with suppress(OSError):
                # Padded, so that one write replaces all of it.
                text = msgspec.json.encode(self._note)
                os.pwrite(self._file, text.ljust(os.fstat(self._file).st_size), 0)

    def release(self) -> None:
        """Let the next worker of the directory have the name. Idempotent."""
        if self._file >= 0:
            os.close(self._file)
            self._file = -1


def _read(file: int) -> _Note | None:
    """Return what a name's file says; None if it is new, or the machine broke down."""
    try:
        return msgspec.json.decode(os.pread(file, os.fstat(file).st_size, 0), type=_Note)
    except msgspec.DecodeError:
        return None
