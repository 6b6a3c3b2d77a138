"""Decides whether typed keys, such as UUIDs, are written with or without JSON quotes.

A key's bytes determine its partition, so keys keep the form with which state was partitioned. The
stored facts say which form that is. If they say that single topics may differ, each topic is
sampled once, and the answer is stored.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Final

from onceflow.engine.clients.shared_lookups import SharedLookups
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.stored_facts import APP_WITHOUT_BACKUP
from onceflow.environment import env
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.limits import RESTORE_POLL_RECORDS, RESTORE_POLL_S

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.engine.clients.history_loader import AppHistoryLoader
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.context.worker_context import WorkerContext

_SAMPLED_OFFSETS: Final = 32
"""How many offsets are read at the end of each partition to see if keys have JSON quotes.

Kafka's transaction markers take offsets too, so the sample may have fewer records.
"""

_SAMPLING_S: Final = 2.0
"""The timeout for reading a topic's latest records to see if their keys have JSON quotes.

The timeout is needed because an open transaction can block the read.
"""


class KeyQuotingResolver:
    """Decides for each topic whether typed keys, such as UUIDs, are written with JSON quotes.

    Quotes change a key's bytes, and so its partition. A topic must therefore keep the format
    that it already has.
    """

    def __init__(
        self,
        context: WorkerContext,
        clients: KafkaClients,
        offset_backup: OffsetBackup,
        history: AppHistoryLoader,
    ) -> None:
        self._context = context
        self._clients = clients
        self._offset_backup = offset_backup
        self._history = history
        self._lookups = SharedLookups(clients)

    @property
    def is_resolving_format(self) -> bool:
        """Whether a send is waiting for this resolver to determine a topic's key format.

        The format says whether typed keys, such as UUIDs, are written with JSON quotes.
        """
        return self._lookups.is_running

    def has_quoted_keys(self, topic: str) -> bool:
        """Return whether a topic's typed keys, such as UUIDs, are written with JSON quotes."""
        return self._context.facts.has_quoted_keys or self._history.quoted_topics.get(topic, False)

    async def resolve_format(self, topic: str) -> None:
        """Find out whether a topic's typed keys, such as UUIDs, are written with JSON quotes.

        Call this before the first send to the topic. Concurrent callers share one lookup, and
        resume in the order in which they called.
        """
        await self._history.load()
        if self._context.facts.may_have_quoted_topics and topic not in self._history.quoted_topics:
            await self._lookups.run(topic, partial(self._detect_format, topic))

    async def _detect_format(self, topic: str) -> None:
        # Other programs do not write such a topic, so with stored facts it has no form of its own.
        is_own = topic in self._context.topology.repartition_topics
        is_known = is_own and self._history.found is not APP_WITHOUT_BACKUP
        is_quoted = not is_known and await self._has_quoted_samples(topic)
        self._history.quoted_topics[topic] = is_quoted
        self._offset_backup.store.put(kinds.QUOTED_TOPIC, topic, is_quoted)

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
        return {key.startswith(b'"') for key in keys} == {True}

    def _read_keys(self, starts: Mapping[Partition, int]) -> list[bytes]:
        """Return a sample of record keys, to check whether they have JSON quotes.

        Each partition is read from its offset in ``starts`` to its end. Reading stops early
        after ``_SAMPLING_S``. This call blocks, so run it in a thread.
        """
        keys: list[bytes] = []
        until_s = env.monotonic() + _SAMPLING_S
        with closing(self._clients.open_reader(starts)) as reader:
            reader.skips_deleted = True
            while reader.count_remaining() and env.monotonic() < until_s:
                for run in reader.poll(RESTORE_POLL_RECORDS, RESTORE_POLL_S):
                    keys += filter(None, run.keys)
        return keys


def get_key_quoting(app: AppT) -> KeyQuotingResolver:
    """Return the app's resolver, which decides whether typed keys get JSON quotes.

    The app's broker must be ``onceflow://``.
    """
    return get_component_registry(app)[KeyQuotingResolver]
