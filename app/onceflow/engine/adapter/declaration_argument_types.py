"""Types of the keyword arguments with which an app declares topics, agents, tables and joins.

The docstrings of `App`'s methods describe the arguments. A class whose name starts with ``Rare``
holds rarely used arguments of Faust. These arguments are accepted, but `help` does not list them.
"""

from __future__ import annotations

from asyncio import AbstractEventLoop
from collections.abc import Awaitable, Callable, Iterable, Mapping
from re import Pattern
from typing import Any, Generic, Literal, Never, TypedDict

from faust.types import CodecArg, SchemaT

from onceflow.engine.api_types import (
    Clock,
    DeclaredType,
    Duration,
    ErrorPolicy,
    ErrorTest,
    K,
    V,
    WindowCloseCallback,
)
from onceflow.engine.execution.topic_subscription import SubscribedTopic

type EmptyValue = list[Never] | dict[Never, Never] | set[Never] | tuple[Never, ...] | None
"""The type of an empty default value for a table, such as ``[]`` or None.

A type checker cannot infer the table's value type from such a default.
"""


class RareTopicOptions(TypedDict, total=False):
    """Faust's rarely used arguments of `App.topic`."""

    acks: bool
    has_prefix: bool
    loop: AbstractEventLoop | None
    maxsize: int | None


class TopicOptions(RareTopicOptions, Generic[K, V], total=False):
    """The arguments that `App.topic` passes on to Faust."""

    pattern: str | Pattern[str] | None
    key_type: DeclaredType[K]
    value_type: DeclaredType[V]
    key_serializer: CodecArg
    value_serializer: CodecArg
    schema: SchemaT | None
    allow_empty: bool
    partitions: int | None
    replicas: int | None
    retention: Duration | None
    compacting: bool | None
    deleting: bool | None
    config: Mapping[str, Any] | None
    internal: bool


class RareAgentOptions(TopicOptions, total=False):
    """Faust's rarely used arguments of `App.agent`.

    They include the options for the input topic, which apply if the agent declares that topic
    itself.
    """

    isolated_partitions: bool
    supervisor_strategy: type[Any] | None
    use_reply_headers: bool


class FaustAgentOptions(RareAgentOptions, total=False):
    """The arguments that `App.agent` passes on to Faust."""

    name: str | None
    sink: Iterable[Any] | None
    concurrency: int


class AgentOptions(FaustAgentOptions, total=False):
    """All keyword arguments of `App.agent`, except ``ahead``."""

    on_error: ErrorPolicy | None
    retries_max: int | None
    retry_backoff_ms: int | None
    transient: ErrorTest | tuple[ErrorTest, ...] | None
    uses: Iterable[object] | None
    order: Literal["time", "arrival"] | None
    after: object
    wait: Duration
    at_once: int
    batch: int | None
    in_order: Literal["key"] | None
    rate_limit: float | None
    call_timeout_s: float | None


class RareTableOptions(TypedDict, total=False):
    """Rarely used Faust arguments that every kind of table accepts."""

    changelog_topic: SubscribedTopic | None
    extra_topic_configs: Mapping[str, Any] | None
    help: str | None
    is_global: bool
    loop: AbstractEventLoop | None
    on_changelog_event: None
    on_recover: Callable[[], Awaitable[None]] | None
    options: Mapping[str, Any] | None
    recover_callbacks: set[Callable[[], Awaitable[None]]] | None
    recovery_buffer_size: int
    schema: SchemaT | None
    standby_buffer_size: int | None
    store: object
    synchronize_all_active_partitions: bool
    use_partitioner: Literal[False]


class RareSetTableOptions(RareTableOptions, total=False):
    """Faust's rarely used arguments of set tables."""

    default: Callable[[], object] | None
    manager_topic_name: str | None
    manager_topic_suffix: str | None
    start_manager: bool


class SetTableOptions(RareSetTableOptions, Generic[K, V], total=False):
    """The arguments of `App.SetTable` and `App.SetGlobalTable`, except ``window``."""

    key_type: DeclaredType[K]
    value_type: DeclaredType[V]
    partitions: int | None
    per_partition: bool


class TableOptions(RareTableOptions, Generic[K, V], total=False):
    """The arguments of `App.Table` and `App.GlobalTable`, except ``window``."""

    default: Callable[[], V] | None
    key_type: DeclaredType[K]
    value_type: DeclaredType[V]
    partitions: int | None
    per_partition: bool
    on_window_close: WindowCloseCallback[K, V] | None
    uses: Iterable[object] | None
    late: SubscribedTopic | str | Literal[False] | None


class PlainTableOptions(TableOptions[K, V], total=False):
    """The arguments of `App.Table`: the common table arguments, plus the TTL options.

    Global tables and set tables do not accept the TTL options.
    """

    ttl: Duration | None
    ttl_clock: Clock
    on_expire: Callable[[K, V], object] | None


class JoinOptions(TypedDict, total=False):
    """The optional arguments of `App.join`, except ``how``."""

    grace: Duration
    late: SubscribedTopic | str | Literal[False] | None
    name: str | None
    partitions: int | None
