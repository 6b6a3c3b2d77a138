"""Records the exits that are no crashes, so that they do not count towards a poison pill.

A worker that exits with a fatal error does not release its partitions, and neither does a worker
that is stopped while a sink or Kafka is down. Their commit markers look like those of a process
that a record has killed. Such a worker therefore leaves its instance id in two places, because
either one may be what has failed:

- A file in the data directory.
- A metadata record in the offset backup topic, which also reaches a successor with another disk.
  It is sent outside of any transaction, because the transactional producers may be unusable.

The next owner still fences the worker. It only counts no attempt.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.metadata import kinds
from onceflow.environment import env
from onceflow.errors import OnceflowError, StorageFailed
from onceflow.ids import Incarnation, Partition
from onceflow.limits import OUTAGE_AT_STOP_S
from onceflow.state.data_files import read_file, replace_file

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.worker_context import WorkerContext

_FILE_NAME: Final = "exits.txt"

_EXITS_MAX: Final = 16
"""How many instance ids are kept per worker. An id matters only until the next takeover."""

_WRITE_S_MAX: Final = 3.0
"""How long an exit waits for the disk and for Kafka."""


@dataclass(eq=False)
class ExitRecorder:
    """Writes and reads the ids of the worker instances that have exited without crashing.

    Fields:
        has_claimed: whether a commit marker may identify this process.
    """

    context: WorkerContext
    clients: KafkaClients
    offset_backup: OffsetBackup
    get_directory: Callable[[], Path]
    has_claimed: bool = False

    def find_exited_workers(self) -> frozenset[Incarnation]:
        """Return the ids in the data directory, and in the backup topic as it was last read."""
        lists = *self.offset_backup.store.scan(kinds.EXITS).values(), self._read_file().split()
        return frozenset(Incarnation(each) for listed in lists for each in listed)

    def record_exit(self) -> None:
        """Record that this process ends without a crash. Blocks for at most `_WRITE_S_MAX`.

        Failures are ignored, because they must not hide the reason for the exit.
        """
        if not self.has_claimed:
            return
        self.has_claimed = False
        until_s = env.monotonic() + _WRITE_S_MAX
        start = partial(env.start_thread, name="onceflow-exit")
        for thread in [start(self._write_file), start(self._write_metadata_record)]:
            thread.join(max(0.0, until_s - env.monotonic()))

    def _add_own_ids(self, listed: list[str]) -> list[str]:
        own = [*sorted(self.context.former_incarnations), self.context.incarnation]
        return [*listed, *own][-_EXITS_MAX:]

    def _read_file(self) -> str:
        with suppress(StorageFailed):
            return (read_file(self.get_directory() / _FILE_NAME) or b"").decode("ascii", "ignore")
        return ""

    def _write_file(self) -> None:
        with suppress(StorageFailed):
            listed = " ".join(self._add_own_ids(self._read_file().split()))
            replace_file(self.get_directory() / _FILE_NAME, listed.encode())

    def _write_metadata_record(self) -> None:
        backup, clients = self.offset_backup, self.clients
        # During an outage, the attempt would only delay the exit.
        if not backup.is_enabled or clients.admin.unresponsive_s > OUTAGE_AT_STOP_S:
            return
        name = str(self.context.settings.worker_id)
        listed = self._add_own_ids(backup.store.get(kinds.EXITS, name) or [])
        record = kinds.EXITS.encode(name, listed)
        with suppress(OnceflowError):
            clients.factories.send_record(
                clients.config, Partition(backup.topic, 0), record, _WRITE_S_MAX
            )
