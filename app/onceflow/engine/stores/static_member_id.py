"""Stores a worker's static member id (``group.instance.id``) in its data directory.

When a static member leaves, the consumer group reserves its partitions for a while. The next
process with the same id gets these partitions without a rebalance. That process should also
have the state of the partitions, so the id is stored next to the state.

Two live members must not share an id, because Kafka would fence the older member. There are
two safeguards:

- A worker locks the file that holds its id. Workers that share a directory each have their
  own file and id.
- The file records its host and inode. In a copied directory these no longer match, and the
  worker generates a new id.

A returning member gets its previous assignment, even if its topics or their partition counts
have changed. To detect such a change, the file also records the topics and their partition
counts. An id that is configured in the settings gets a file too, for this purpose.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from zlib import crc32

import msgspec
from msgspec import Struct

from onceflow.environment import env, token_hex
from onceflow.state.data_files import is_file_locked, make_private_directory

_CONFIGURED_PREFIX = "given-"
_GENERATED_PREFIX = "worker-"


class _MemberIdFile(Struct):
    """The contents of the file that stores a worker's static member id.

    Attributes:
        made: where the member id was generated: the application id, the host name and the
            file's inode. A worker uses the member id only if all three still match, so a copied
            file is ignored. ``made`` is "" if the member id comes from the settings.
        topics: maps each subscribed topic to its partition count. Empty before the member
            first joins the group, and None while the subscription is changing.
    """

    made: str
    topics: dict[str, int] | None


class StaticMemberId:
    """A worker's ``group.instance.id``, reserved by a file lock until ``release``."""

    def __init__(self, directory: Path, app: str) -> None:
        self._directory = directory / "names"
        self._app = app
        self._file, self._name = -1, ""
        self._contents = _MemberIdFile("", {})

    def acquire(self, configured_id: str | None, domain: str = "") -> str | None:
        """Choose this worker's static member id, lock its file, and return the id.

        ``configured_id`` is used if it is given. Return None if no id is configured and the data
        directory cannot store a generated one. The generated ids of one failure ``domain`` sort
        next to each other, so that fewer standby replicas are needed.
        """
        with suppress(OSError):
            make_private_directory(self._directory.parent)  # It holds all state stores.
            self._directory.mkdir(exist_ok=True)
            if configured_id is not None:
                self._try_lock_id_file(self._directory / f"{_CONFIGURED_PREFIX}{configured_id}")
                return configured_id
            for path in sorted(self._directory.glob(f"{_GENERATED_PREFIX}*")):
                if self._try_lock_id_file(path):
                    return path.name
            common = f"{crc32(domain.encode()):08x}-" if domain else ""
            while True:
                path = self._directory / f"{_GENERATED_PREFIX}{common}{token_hex(4)}"
                if self._try_lock_id_file(path):
                    return path.name
        return configured_id

    def _try_lock_id_file(self, path: Path) -> bool:
        """Try to reserve the member id whose file is ``path``, and return whether that worked.

        It fails if a running worker holds the file's lock. It also fails if the id was
        generated for another application, host or inode, as in a copied data directory.
        """
        file = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
        is_ours = False
        try:
            env.lock_file(file)
            made = f"{self._app} {env.hostname()} {os.fstat(file).st_ino}"
            fresh = _MemberIdFile("" if path.name.startswith(_CONFIGURED_PREFIX) else made, {})
            self._contents = _read_member_id_file(file) or fresh
            is_ours = self._contents.made == fresh.made
        except BlockingIOError:  # a running worker holds the lock
            pass
        finally:
            if is_ours:
                self._file, self._name = file, path.name
                self._write_subscription(self._contents.topics)
            else:
                os.close(file)
        return is_ours

    def is_directory_shared(self, workers: Iterable[str]) -> bool:
        """Return whether another one of these workers has its id in this data directory."""
        others = {each.name for each in self._directory.glob("*")} - {self._name}
        return any(each in others or _CONFIGURED_PREFIX + each in others for each in workers)

    def has_other_holders(self) -> bool:
        """Return whether another running worker holds an id in this data directory."""
        try:
            return any(is_file_locked(p) for p in self._directory.iterdir() if p.name != self._name)
        except OSError:
            return False

    def begin_subscription(self, topics: Mapping[str, int]) -> bool:
        """Return whether the group may hand this worker an outdated partition assignment.

        Call this before subscribing. ``topics`` maps each topic to its partition count.

        A returning static member gets its previous assignment. That assignment may be outdated if
        ``topics`` differs from the stored subscription, or if the previous process never called
        `confirm_subscription`. For an id without an earlier subscription, the result is False.

        A new or changed subscription is stored as unconfirmed until `confirm_subscription`.
        """
        before = self._contents.topics
        if before == topics:
            return False
        self._write_subscription(None)
        return before != {}

    def confirm_subscription(self, topics: Mapping[str, int]) -> None:
        """Save the subscription in the id file, once the group has assigned partitions for it.

        ``topics`` maps each subscribed topic to its partition count. The next process with this
        member id uses the saved subscription to detect a change (see `begin_subscription`).
        """
        if self._contents.topics != topics:
            self._write_subscription({**topics})

    def _write_subscription(self, topics: dict[str, int] | None) -> None:
        self._contents.topics = topics
        if self._file >= 0:
            # A full disk costs a rebalance at the next start.
            with suppress(OSError):
                # Padded, so that one write replaces all of it.
                text = msgspec.json.encode(self._contents)
                os.pwrite(self._file, text.ljust(os.fstat(self._file).st_size), 0)

    def release(self) -> None:
        """Unlock the id, so that the directory's next worker can use it. Idempotent."""
        if self._file >= 0:
            os.close(self._file)
            self._file = -1


def _read_member_id_file(file: int) -> _MemberIdFile | None:
    """Return the contents of an id file, or None if it is new or was corrupted by a crash."""
    try:
        return msgspec.json.decode(os.pread(file, os.fstat(file).st_size, 0), type=_MemberIdFile)
    except msgspec.DecodeError:
        return None
