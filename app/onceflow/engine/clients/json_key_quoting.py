"""Decides whether typed keys, such as UUIDs, are written with or without JSON quotes.

onceflow 0.1.3 wrote such keys with quotes. All other releases write them without quotes. A key's
bytes determine its partition. So an application must keep the format with which its existing state
was partitioned, which `compatibility_resolver` finds. An application that has not run on a release
before 0.2.0 follows the keys of the latest records in each topic.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Final

from onceflow.engine.clients.component_registry import get_component_registry
from onceflow.engine.clients.shared_lookups import SharedLookups
from onceflow.environment import env
from onceflow.errors import ConfigError, TopologyError
from onceflow.ids import Partition
from onceflow.limits import RESTORE_POLL_RECORDS, RESTORE_POLL_S

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.engine.clients.compatibility_resolver import CompatibilityResolver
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
    'Set typed_keys="quoted" to continue as onceflow 0.1.3 did, or typed_keys="plain" to '
    "continue as all other releases do. See 'onceflow docs upgrading#quoted-keys'."
)


class KeyQuotingResolver:
    """Decides for each topic whether typed keys, such as UUIDs, are written with JSON quotes.

    Quotes change a key's bytes, and so its partition. A topic must therefore keep the format
    that it already has.

    Attributes:
        is_quoted: Whether keys have quotes, by topic. A topic is added once its format is
            known.
    """

    def __init__(
        self,
        context: WorkerContext,
        clients: KafkaClients,
        offset_backup: OffsetBackup,
        compatibility: CompatibilityResolver,
    ) -> None:
        self._context = context
        self._clients = clients
        self._offset_backup = offset_backup
        self._compatibility = compatibility
        self.is_quoted: dict[str, bool] = {}
        self._lookups = SharedLookups(clients)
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
        return self._lookups.is_running

    def has_quoted_keys(self, topic: str) -> bool:
        """Return whether a topic's typed keys, such as UUIDs, are written with JSON quotes.

        If no format has been determined for this topic, the application's format applies.
        """
        found = self.is_quoted.get(topic)
        return self._compatibility.key_format.is_quoted if found is None else found

    def check_format_conflict(self, *new_topics: str) -> None:
        """Raise `TopologyError` if workers have written keys both with and without quotes."""
        worker, key_format = self._compatibility.last_worker, self._compatibility.key_format
        is_plain = self._context.settings.typed_keys == "auto" and not key_format.is_quoted
        if worker is not None and worker.release == "0.1.3" and is_plain:
            self._conflicting_worker = worker.name
        names = ", ".join(sorted({*self.is_quoted, *new_topics}))
        if self._conflicting_worker is not None and names:
            error = TopologyError(
                f"The worker {self._conflicting_worker} has run onceflow 0.1.3, which writes the "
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
        if topic not in self.is_quoted:
            await self._lookups.run(topic, partial(self._detect_format, topic))

    async def _detect_format(self, topic: str) -> None:
        await self._compatibility.load()
        self.check_format_conflict(topic)
        is_quoted, is_inherited = self._compatibility.key_format
        is_known = is_quoted or is_inherited
        if not is_known and self._context.settings.typed_keys == "auto":
            is_quoted = await self._has_quoted_samples(topic)
        self.is_quoted[topic] = is_quoted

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
        is_own = topic in self._context.topology.repartition_topics
        if is_own and was_used and len(forms) != 1 and not self._compatibility.has_backup:
            error = TopologyError(
                f"It is not known whether the keys of {topic} were written with quotes, because "
                "the application has no offset backup topic and the records do not show it. The "
                f"wrong form would separate keys from their state. {_SETTING_ADVICE}"
            )
            self._fail_worker_and_raise(error)
        return forms == {True} and not (is_own and self._compatibility.has_backup)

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
