"""Decides whether typed keys, such as UUIDs, are written with or without JSON quotes.

onceflow release c43723ae wrote such keys with quotes. All other releases write them without quotes.
A key's bytes determine its partition. So an application must keep the format with which its
existing state was partitioned.

The format comes from the first of these sources that is available:

1. The setting ``typed_keys``.
2. The format that is stored in the offset backup topic. A worker stores it when it first takes
   ownership of partitions.
3. The release of the worker that last took ownership of partitions. That worker's metadata record
   shows the release.
4. In a blue/green upgrade, the format of the previous application version.
5. For an application without any such history, the keys of the latest records in each topic.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Final

from onceflow.decisions.commit.offset_metadata_codec import OffsetBackupRecord
from onceflow.engine.clients.component_registry import get_component_registry
from onceflow.engine.clients.offset_backup import (
    KeyFormatRecord,
    find_key_format,
    find_last_partition_owner,
)
from onceflow.environment import env
from onceflow.errors import ConfigError, TopologyError
from onceflow.ids import Partition
from onceflow.limits import RESTORE_POLL_RECORDS, RESTORE_POLL_S

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.clients.worker_context import WorkerContext

_SAMPLED_OFFSETS: Final = 32
"""How many offsets are read at the end of each partition to see if keys have JSON quotes.

Kafka's transaction markers take offsets too, so the sample may have fewer records.
"""

_SAMPLING_S: Final = 2.0
"""The timeout for reading a topic's latest records to see if their keys have JSON quotes.

The timeout is needed because an open transaction can block the read.
"""

_SETTING_ADVICE: Final = (
    'Set typed_keys="quoted" to continue as release c43723ae did, or typed_keys="plain" to '
    "continue as all other releases do. See app/docs/keys.md."
)


class KeyQuotingResolver:
    """Decides for each topic whether typed keys, such as UUIDs, are written with JSON quotes.

    Quotes change a key's bytes, and so its partition. A topic must therefore keep the format
    that it already has.

    Attributes:
        app_format: The application-wide format, used for topics that are not in
            ``is_quoted``. It is None until the offset backup topic has been read.
        is_quoted: Whether keys have quotes, by topic. A topic is added once its format is
            known.
    """

    def __init__(
        self, context: WorkerContext, clients: KafkaClients, offset_backup: OffsetBackup
    ) -> None:
        self._context = context
        self._clients = clients
        self._offset_backup = offset_backup
        self.app_format: KeyFormatRecord | None = None
        self.is_quoted: dict[str, bool] = {}
        self._has_metadata = False
        self._resolving: dict[tuple[str, asyncio.AbstractEventLoop], asyncio.Task[None]] = {}
        self._conflicting_worker: str | None = None
        """The name of a worker that wrote keys in the wrong format; None if none was found.

        The app writes typed keys, such as UUIDs, without JSON quotes. That worker ran a
        release that adds the quotes.
        """

    @property
    def is_resolving_format(self) -> bool:
        """Whether a send is waiting for this resolver to determine a topic's key format.

        The format says whether typed keys, such as UUIDs, are written with JSON quotes.
        """
        return bool(self._resolving)

    def has_quoted_keys(self, topic: str) -> bool:
        """Return whether a topic's typed keys, such as UUIDs, are written with JSON quotes.

        If no format has been determined for this topic, the application's format applies.
        """
        found = self.is_quoted.get(topic)
        if found is not None:
            return found
        if self.app_format is None:
            return self._context.settings.typed_keys == "quoted"
        return self.app_format.is_quoted

    def load_format_from_metadata(self, metadata: Mapping[Partition, OffsetBackupRecord]) -> None:
        """Determine from stored metadata whether the application writes keys with JSON quotes.

        ``metadata`` holds the contents of the offset backup topic.

        Raises:
            TopologyError: Workers have written keys both with and without quotes.
        """
        setting, recorded, worker = (
            self._context.settings.typed_keys,
            find_key_format(metadata),
            find_last_partition_owner(metadata),
        )
        was_quoting = worker is not None and worker.writes_quotes
        key_format = self.app_format
        if key_format is None:
            has_history = any(" " not in each.topic for each in metadata) or worker is not None
            key_format = self._adopt_format(
                recorded or KeyFormatRecord(is_quoted=was_quoting, is_inherited=has_history)
            )
        if worker is not None and was_quoting and setting == "auto" and not key_format.is_quoted:
            self._conflicting_worker = worker.name
        self._check_format_conflict(self.is_quoted)

    def inherit_format(self, other_metadata: Mapping[Partition, OffsetBackupRecord]) -> None:
        """Write typed keys with or without JSON quotes, as the previous application version does.

        A key's bytes determine its partition, so both versions must use the same format. Call
        this method at the first start of a new version in a blue/green upgrade.
        ``other_metadata`` holds the previous version's metadata records.
        """
        worker = find_last_partition_owner(other_metadata)
        was_quoting = worker is not None and worker.writes_quotes
        self._adopt_format(
            find_key_format(other_metadata)
            or KeyFormatRecord(is_quoted=was_quoting, is_inherited=True)
        )

    def _adopt_format(self, key_format: KeyFormatRecord) -> KeyFormatRecord:
        """Set the application's key format (with or without JSON quotes), and return it.

        The quoting in ``key_format`` applies only if the ``typed_keys`` setting is ``"auto"``.
        Otherwise that setting decides. The format is saved in Kafka when the worker next takes
        ownership of partitions.
        """
        setting = self._context.settings.typed_keys
        self.app_format = (
            key_format if setting == "auto" else key_format._replace(is_quoted=setting == "quoted")
        )
        self._offset_backup.key_format = self.app_format
        self._has_metadata = True
        return self.app_format

    def _check_format_conflict(self, topics: Iterable[str]) -> None:
        names = ", ".join(sorted(topics))
        if self._conflicting_worker is not None and names:
            error = TopologyError(
                f"The worker {self._conflicting_worker} has run release c43723ae, which writes the "
                f"keys of {names} with quotes, but this application writes them without. A key "
                "then has state in two partitions, so this worker is stopping. Stop all workers of "
                f"that release, and check the results since they started. {_SETTING_ADVICE}"
            )
            self._fail_worker_and_raise(error)

    def _fail_worker_and_raise(self, error: TopologyError) -> None:
        """Raise ``error``, and also stop the worker if this process runs a worker."""
        if self._offset_backup.topics:
            # The worker would treat the raised error only as a failure of the current record.
            self._context.fail(error)
        raise error

    async def resolve_format(self, topic: str) -> None:
        """Find out whether a topic's typed keys, such as UUIDs, are written with JSON quotes.

        Call this before the first send to the topic. The answer is stored in ``is_quoted``.
        Concurrent callers share one lookup, and resume in the order in which they called.

        Raises:
            TopologyError: The format cannot be determined.
        """
        if topic in self.is_quoted:
            return
        # Without a worker, each thread may send on a loop of its own.
        key = topic, asyncio.get_running_loop()
        if key not in self._resolving:
            # The sending record must not see an outage as its own error.
            finding = self._clients.retry_transient_errors(
                partial(self._detect_format, topic), self._clients.retry_until_s
            )
            self._resolving[key] = asyncio.ensure_future(finding)
            self._resolving[key].add_done_callback(lambda _: self._resolving.pop(key))
        await asyncio.shield(self._resolving[key])

    async def _detect_format(self, topic: str) -> None:
        if self.app_format is None and await self._has_offset_backup():
            self.load_format_from_metadata(await self._offset_backup.read_stable_metadata())
        self._check_format_conflict([topic])
        key_format, is_quoted = self.app_format, self.has_quoted_keys(topic)
        is_known = key_format is not None and (key_format.is_inherited or key_format.is_quoted)
        if not is_known and self._context.settings.typed_keys == "auto":
            is_quoted = await self._has_quoted_samples(topic)
        self.is_quoted[topic] = is_quoted

    async def _has_offset_backup(self) -> bool:
        name = self._offset_backup.topic
        try:
            return name in await self._clients.admin.describe_topics([name])
        except ConfigError:
            return False  # This process lacks the ACL to read it.

    async def _has_quoted_samples(self, topic: str) -> bool:
        """Read a topic's latest records, and return whether all of their keys have JSON quotes."""
        admin = self._clients.admin
        try:
            found = (await admin.describe_topics([topic])).get(topic)
            if found is None:
                return False
            marks = await admin.fetch_watermarks(
                Partition(topic, n) for n in range(found.partition_count)
            )
            starts = {
                partition: max(at.low, at.high - _SAMPLED_OFFSETS)
                for partition, at in marks.items()
                if at.high > at.low
            }
            keys = await asyncio.to_thread(self._read_keys, starts) if starts else []
        except ConfigError:
            return False  # An application may lack the ACL to read its output topics.
        forms = {key.startswith(b'"') for key in keys}
        was_used = any(at.high for at in marks.values())
        is_own = topic in self._context.repartition_topics
        if is_own and was_used and len(forms) != 1 and not self._has_metadata:
            error = TopologyError(
                f"It is not known whether the keys of {topic} were written with quotes, because "
                "the application has no offset backup topic and the records do not show it. The "
                f"wrong form would separate keys from their state. {_SETTING_ADVICE}"
            )
            self._fail_worker_and_raise(error)
        return forms == {True} and not (is_own and self._has_metadata)

    def _read_keys(self, starts: Mapping[Partition, int]) -> list[bytes]:
        """Return a sample of record keys, to check whether they have JSON quotes.

        Each partition is read from its offset in ``starts`` to its end. Reading stops early
        after ``_SAMPLING_S``. This call blocks, so run it in a thread.
        """
        keys: list[bytes] = []
        until_s = env.monotonic() + _SAMPLING_S
        with closing(self._clients.open_reader(starts)) as reader:
            while reader.count_remaining() and env.monotonic() < until_s:
                for run in reader.poll(RESTORE_POLL_RECORDS, RESTORE_POLL_S):
                    keys += filter(None, run.keys)
        return keys


def get_key_quoting(app: AppT) -> KeyQuotingResolver:
    """Return the app's resolver, which decides whether typed keys get JSON quotes.

    The app's broker must be ``onceflow://``.
    """
    return get_component_registry(app)[KeyQuotingResolver]
