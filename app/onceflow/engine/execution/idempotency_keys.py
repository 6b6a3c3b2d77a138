"""Makes the idempotency keys of agents and applications differ.

A key is a function of the record and of stored facts, which never change for an offset that may
have had a call: the agent's `KeyScope`, and the partition's `KeyRanges`.
"""

from __future__ import annotations

from hashlib import sha256
from urllib.parse import quote

import orjson
from msgspec.structs import replace

from onceflow.engine.clients.record_id_prefixes import HASH_DIGITS
from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.execution.key_origins import KeyOrigin, read_key_origin
from onceflow.engine.metadata.key_ranges import find_key_ranges
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords, MetadataStore
from onceflow.engine.metadata.values import KeyRanges, KeyScope
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.backlog import find_origin
from onceflow.kafka.records import RecordRun
from onceflow.output_name_suffix import remove_name_suffix


class IdempotencyKeyScopes:
    """Provides the parts of a key that depend on its agent.

    Attributes:
        followed: The records of the application whose calls this one repeats. Its ranges apply.
        callback_names: What stands for a changelog in the keys of callbacks, if not its name.
        has_issued_shared_key: Whether an agent has got a key that others may get too.
    """

    def __init__(self, context: WorkerContext, store: MetadataStore) -> None:
        self._context = context
        self._store = store
        self.followed = NO_METADATA
        self.callback_names: dict[str, str] = {}
        self.has_issued_shared_key = False
        self._scopes: dict[str, KeyScope] | None = None
        self._prefixes: dict[tuple[str, str], str] = {}
        self._ranges: dict[tuple[str, int], KeyRanges] = {}
        self._ranges_read_from: tuple[MetadataRecords, MetadataRecords] = NO_METADATA, NO_METADATA

    @property
    def app_name(self) -> str:
        """The application's id, without its version and the suffix of a copy."""
        return remove_name_suffix(str(self._context.app.conf.name))

    def set_scopes(self, scopes: dict[str, KeyScope]) -> None:
        """Begin to scope keys. Without stored facts, nothing shows which records may have them."""
        self._scopes = scopes
        self._prefixes = {}
        self._ranges = {}

    def find_ranges(self, partition: Partition) -> KeyRanges:
        """Return the ranges that apply to an input partition."""
        topic_id = self._context.record_topic_ids.get(partition.topic, "")
        return (
            find_key_ranges(self.followed, partition, topic_id)
            or find_key_ranges(self._store.snapshot, partition, topic_id)
            or KeyRanges(topic_id)
        )

    def find_key_origin(
        self, run: RecordRun, index: int, place: tuple[int, int] | None = None
    ) -> KeyOrigin:
        """Return the origin of a record's keys. ``place`` replaces its partition and offset."""
        topic, prefixes = run.topic, self._context.record_id_prefixes
        if run.headers is not None:
            found = read_key_origin(run.headers[index], topic, run.keys[index], run.values[index])
            if found and (not found.is_assumed or prefixes.get(found.topic) == found.prefix):
                return replace(found, is_assumed=False)
        number, offset = place or find_origin(run, index)
        is_shared = self._scopes is None or self._get_ranges(topic, number).is_shared(offset)
        return KeyOrigin(topic, prefixes.get(topic, topic), f"-{number}-{offset}", is_shared)

    def get_prefix(self, origin: KeyOrigin, agent: str) -> str:
        """Return what stands for the topic in an agent's key."""
        topic, shared = origin.topic, origin.prefix
        if origin.is_shared:
            self.has_issued_shared_key |= origin.caller is None
            return shared
        if (prefix := self._prefixes.get((shared, agent))) is None:
            digest = sha256(orjson.dumps([shared, *self._get_scope(agent).names])).hexdigest()
            prefix = f"{topic}.{digest[:HASH_DIGITS]}"
            self._prefixes[shared, agent] = prefix
        return prefix

    def get_suffix(self, agent: str) -> str:
        """Return what ``per_agent=True`` appends to a shared key."""
        return f"-{quote(self._get_scope(agent).agent)}"  # An HTTP header must be ASCII.

    def get_first_name(self, agent: str) -> str:
        """Return the name that stands for an agent in the keys of the sessions that it closes."""
        scope = (self._scopes or {}).get(agent)
        return agent if scope is None else scope.agent

    def _get_ranges(self, topic: str, number: int) -> KeyRanges:
        own, followed = self._ranges_read_from
        if own is not self._store.snapshot or followed is not self.followed:
            self._ranges_read_from = self._store.snapshot, self.followed
            self._ranges = {}
        if (ranges := self._ranges.get((topic, number))) is None:
            ranges = self.find_ranges(Partition(topic, number))
            self._ranges[topic, number] = ranges
        return ranges

    def _get_scope(self, agent: str) -> KeyScope:
        scope = (self._scopes or {}).get(agent) or KeyScope(self.app_name, agent)
        if scope.candidates:
            error = ConfigError(
                f"The agent {agent} needs an idempotency key, but it is unknown whether it is "
                f"{' or '.join(scope.candidates)} under a new name. With the wrong key, a service "
                "would repeat or ignore a call. No key was issued. Give the renamed agents their "
                "former names with name=, and then rename one agent of a topic per deployment, "
                "without adding or removing another. "
                "See 'onceflow docs reference/agents#renamed-agents'."
            )
            self._context.fail(error)  # The agent may catch the error, and skip its call.
            raise error
        return scope
