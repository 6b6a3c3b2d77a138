"""Lists the behaviour in which onceflow releases contradict each other.

Where no single rule serves the programs of all releases, an application keeps the behaviour of the
release that it last ran. To add such a difference, add a member to `KeptBehavior`, a row to
`DIFFERENCES`, and a row to ``docs/reference/compatibility.md``. The row in `DIFFERENCES` must say
whether and when the behaviour can make results wrong.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, StrEnum, auto
from typing import Final, NamedTuple

CURRENT_RELEASE: Final = "0.6.0"
"""The release whose behaviour a new application gets."""

ADOPTION_ADVICE: Final = (
    f'set compatibility="{CURRENT_RELEASE}" (ONCEFLOW_COMPATIBILITY) as described in '
    "'onceflow docs upgrading'"
)
"""The remedy for a problem that a kept behaviour causes."""


class KeptBehavior(StrEnum):
    """A behaviour of earlier releases that their applications keep. See `DIFFERENCES`."""

    ENTRIES_CONSTRUCTED = "entries_constructed"
    VALUE_TYPES_IGNORED = "value_types_ignored"
    VALUE_CLASSES_IGNORED = "value_classes_ignored"
    NAN_AS_NULL = "nan_as_null"
    NAN_AS_NULL_IN_TYPED_TOPICS = "nan_as_null_in_typed_topics"
    NAN_AS_NULL_IN_ALL_VALUES = "nan_as_null_in_all_values"
    CONVERTERS_SKIPPED = "converters_skipped"
    PLAIN_PYDANTIC_DATACLASSES = "plain_pydantic_dataclasses"
    PRIVATE_KEY_FIELDS_IGNORED = "private_key_fields_ignored"
    ROWS_OF_DECLARED_FIELDS = "rows_of_declared_fields"
    LOCAL_TIMES_GUESSED = "local_times_guessed"
    TOPIC_IDS_OPTIONAL = "topic_ids_optional"
    QUOTED_KEYS = "quoted_keys"
    GROUP_BY_KEYS_CONVERTED = "group_by_keys_converted"
    METADATA_NOT_INHERITED = "metadata_not_inherited"
    NONE_AS_NULL = "none_as_null"
    GET_IGNORES_DEFAULT = "get_ignores_default"
    ENTRIES_AS_JSON = "entries_as_json"
    WINDOW_TIMES_LOCAL = "window_times_local"
    SENDS_GET_CURRENT_TIME = "sends_get_current_time"
    LATE_EDGES_ACCEPTED = "late_edges_accepted"
    REPARTITION_NAMES_WITHOUT_ID = "repartition_names_without_id"
    ARRIVAL_ORDER = "arrival_order"
    SIMULATE_ONLY_WARNS = "simulate_only_warns"
    FAUST_APPS_MERGED = "faust_apps_merged"
    STRICT_MERGES = "strict_merges"
    SENDERS_NOT_AWAITED = "senders_not_awaited"
    CALLBACK_ROWS_QUEUED = "callback_rows_queued"
    DELAY_PER_PARTITION = "delay_per_partition"
    TOMBSTONES_DEDUPLICATED = "tombstones_deduplicated"
    READY_DURING_OUTPUT_OUTAGE = "ready_during_output_outage"
    OUTBOX_MESSAGES_SEPARATE = "outbox_messages_separate"
    OFFSETS_IN_SUMMARIES = "offsets_in_summaries"
    ACTIVE_NEEDS_OUTPUT = "active_needs_output"
    PRODUCER_CLUSTER_IGNORED = "producer_cluster_ignored"
    GROWTH_ACCEPTED_BY_FILE = "growth_accepted_by_file"
    CALLS_NOT_DRAINED = "calls_not_drained"
    FIXED_THREAD_POOL = "fixed_thread_pool"
    RETRY_AFTER_IGNORED = "retry_after_ignored"
    FIXED_STATE_MEMORY = "fixed_state_memory"
    FULL_FETCHES = "full_fetches"
    KEY_ORDER_IGNORED = "key_order_ignored"


class Exposure(Enum):
    """What a program must have for a behaviour to harm it. `operate.check.exposures` finds it."""

    CONSTRUCTED_ENTRIES = auto()
    IGNORED_VALUE_TYPES = auto()
    IGNORED_VALUE_CLASSES = auto()
    FLOATS_IN_UNTYPED_OUTPUTS = auto()
    FLOATS_IN_TYPED_OUTPUTS = auto()
    ENCODED_OUTPUTS = auto()
    CONVERTED_INPUTS = auto()
    PYDANTIC_DATACLASSES = auto()
    PRIVATE_KEY_FIELDS = auto()
    PYDANTIC_ROWS = auto()
    LOCAL_TIMES = auto()
    TYPED_KEYS = auto()
    REGROUPED_TYPED_KEYS = auto()
    FORWARDED_RECORDS = auto()
    DEFAULTS_WITH_GET = auto()
    UNTYPED_ENTRIES = auto()
    FAUST_WINDOWS = auto()
    UNTIMED_LOOPS = auto()
    UNDECLARED_EDGES = auto()
    SHARED_REPARTITION_NAMES = auto()
    UNORDERED_INPUTS = auto()
    DEDUPLICATED_TOMBSTONES = auto()
    SEPARATE_PRODUCER = auto()
    CALLS_IN_THREADS = auto()
    UNPACED_RETRIES = auto()
    RETRIES_IN_MERGES = auto()
    UNAWAITED_SENDERS = auto()
    CALLBACK_ROWS = auto()
    EVENT_TIME = auto()
    IGNORED_KEY_ORDER = auto()
    MERGED_FAUST_AGENTS = auto()


class Harm(NamedTuple):
    """Says which programs get wrong results, what goes wrong, and what helps."""

    exposure: Exposure
    effect: str
    remedy: str = f"Adapt and test the program, and {ADOPTION_ADVICE}."


class Harmless(NamedTuple):
    """Says why a behaviour makes no result wrong."""

    reason: str


class Difference(NamedTuple):
    """The first and the last release that had a behaviour, a description, and its risk."""

    first: str
    last: str
    description: str
    risk: Harm | Harmless


DIFFERENCES: Final[Mapping[KeptBehavior, Difference]] = {
    KeptBehavior.ENTRIES_CONSTRUCTED: Difference(
        "0.1.0",
        "0.1.3",
        "validators and __post_init__ run whenever a table entry is read",
        Harm(
            Exposure.CONSTRUCTED_ENTRIES, "A read can return other field values than were assigned"
        ),
    ),
    KeptBehavior.VALUE_TYPES_IGNORED: Difference(
        "0.1.0",
        "0.1.3",
        "tables ignore a value_type that is not a class with fields, that of sliding windows, and "
        "that of a followed topic",
        Harm(
            Exposure.IGNORED_VALUE_TYPES,
            "A read can return plain JSON instead of the declared type",
        ),
    ),
    KeptBehavior.VALUE_CLASSES_IGNORED: Difference(
        "0.1.1",
        "0.1.2",
        "tables of a dataclass return dicts, and those of a named tuple, tuples",
        Harm(Exposure.IGNORED_VALUE_CLASSES, "A read returns no object of the declared class"),
    ),
    KeptBehavior.NAN_AS_NULL: Difference(
        "0.1.0",
        "0.1.3",
        "NaN and infinity in objects are sent as null if their type is not declared",
        Harm(Exposure.FLOATS_IN_UNTYPED_OUTPUTS, "Consumers get null in place of NaN or infinity"),
    ),
    KeptBehavior.NAN_AS_NULL_IN_TYPED_TOPICS: Difference(
        "0.1.0",
        "0.1.2",
        "NaN and infinity in objects of a topic's value_type are sent as null",
        Harm(Exposure.FLOATS_IN_TYPED_OUTPUTS, "Consumers get null in place of NaN or infinity"),
    ),
    KeptBehavior.NAN_AS_NULL_IN_ALL_VALUES: Difference(
        "0.1.0",
        "0.1.0",
        "NaN and infinity are also sent as null in dicts, lists and Faust records",
        Harm(Exposure.ENCODED_OUTPUTS, "Consumers get null in place of NaN or infinity"),
    ),
    KeptBehavior.CONVERTERS_SKIPPED: Difference(
        "0.1.3",
        "0.1.3",
        "records are read without attrs converters, or pydantic's Annotated outside models",
        Harm(
            Exposure.CONVERTED_INPUTS, "Agents get values that are neither converted nor validated"
        ),
    ),
    KeptBehavior.PLAIN_PYDANTIC_DATACLASSES: Difference(
        "0.1.0",
        "0.1.3",
        "pydantic dataclasses are sent and read like other dataclasses, without validation",
        Harm(Exposure.PYDANTIC_DATACLASSES, "Agents get invalid records, and output lacks aliases"),
    ),
    KeptBehavior.PRIVATE_KEY_FIELDS_IGNORED: Difference(
        "0.1.0",
        "0.2.0",
        "private fields of attrs classes are not part of stored keys",
        Harm(Exposure.PRIVATE_KEY_FIELDS, "Keys that differ only in such fields share one entry"),
    ),
    KeptBehavior.ROWS_OF_DECLARED_FIELDS: Difference(
        "0.1.0",
        "0.1.3",
        "the sink row of a pydantic object has its declared fields, including excluded fields, "
        "without serializers, computed fields or extras",
        Harm(Exposure.PYDANTIC_ROWS, "Rows can reveal excluded fields, and lack computed ones"),
    ),
    KeptBehavior.LOCAL_TIMES_GUESSED: Difference(
        "0.1.0",
        "0.1.3",
        "when clocks change, a local time that the Kafka timestamp does not resolve gets the UTC "
        "offset from before the change",
        Harm(Exposure.LOCAL_TIMES, "Such a record can get an event time that is off by an hour"),
    ),
    KeptBehavior.TOPIC_IDS_OPTIONAL: Difference(
        "0.1.0",
        "0.1.3",
        "brokers without topic ids cause only a warning, unless topic_ids is set",
        Harmless("the check of the brokers reports missing topic ids"),
    ),
    KeptBehavior.QUOTED_KEYS: Difference(
        "0.1.3",
        "0.1.3",
        "typed keys, such as UUIDs, are written with JSON quotes",
        Harm(
            Exposure.TYPED_KEYS,
            "Other producers, which write no quotes, send the same key to another partition",
            "Have all producers of these topics write quotes; see "
            "'onceflow docs upgrading#quoted-keys'.",
        ),
    ),
    KeptBehavior.GROUP_BY_KEYS_CONVERTED: Difference(
        "0.1.0",
        "0.1.3",
        "keys behind group_by() are converted to the source's key_type",
        Harm(
            Exposure.REGROUPED_TYPED_KEYS,
            'A key such as "1067" can arrive as 1067, and miss its entry',
            "Convert the key in the agent; see 'onceflow docs upgrading#keys-behind-group_by'.",
        ),
    ),
    KeptBehavior.METADATA_NOT_INHERITED: Difference(
        "0.1.0",
        "0.1.0",
        "yield and echo() send only the value, and forward() the current time",
        Harm(
            Exposure.FORWARDED_RECORDS,
            "Consumers get records without their keys, headers or event times",
        ),
    ),
    KeptBehavior.NONE_AS_NULL: Difference(
        "0.1.0",
        "0.1.0",
        "None is sent as JSON null instead of a tombstone",
        Harm(Exposure.ENCODED_OUTPUTS, "Sending None deletes nothing from a compacted topic"),
    ),
    KeptBehavior.GET_IGNORES_DEFAULT: Difference(
        "0.1.0",
        "0.1.0",
        "table.get(key) returns None for a missing key, not the table's default",
        Harm(Exposure.DEFAULTS_WITH_GET, "Code that expects the default gets None"),
    ),
    KeptBehavior.ENTRIES_AS_JSON: Difference(
        "0.1.0",
        "0.1.0",
        "table values are read in their JSON form, such as a datetime as a string",
        Harm(Exposure.UNTYPED_ENTRIES, "A read can return another type than was assigned"),
    ),
    KeptBehavior.WINDOW_TIMES_LOCAL: Difference(
        "0.1.0",
        "0.1.0",
        "relative_to() and relative_to_field() take a time without a zone as local",
        Harm(Exposure.FAUST_WINDOWS, "A record's window can depend on the worker's time zone"),
    ),
    KeptBehavior.SENDS_GET_CURRENT_TIME: Difference(
        "0.1.0",
        "0.2.0",
        "a send to the application's own topic inherits the event time only if that topic is "
        "known to feed an event-time table",
        Harm(
            Exposure.UNTIMED_LOOPS,
            "Such a record has the current time, so it can reach the wrong window",
        ),
    ),
    KeptBehavior.LATE_EDGES_ACCEPTED: Difference(
        "0.1.0",
        "0.2.0",
        "an edge that is observed too late causes a warning instead of an exit",
        Harm(
            Exposure.UNDECLARED_EDGES,
            "A window can close before the records of such an edge reach it",
        ),
    ),
    KeptBehavior.REPARTITION_NAMES_WITHOUT_ID: Difference(
        "0.1.0",
        "0.2.0",
        "new repartition topics of stream.group_by() lack the application id",
        Harm(
            Exposure.SHARED_REPARTITION_NAMES,
            "Another application with the same agent and input would share these topics, and both "
            "would process all their records",
            "Give the agents of other applications other names; see "
            "'onceflow docs repartitioning'.",
        ),
    ),
    KeptBehavior.ARRIVAL_ORDER: Difference(
        "0.1.0",
        "0.2.0",
        'inputs are merged and repartition topics sorted only for agents with order="time"',
        Harm(Exposure.UNORDERED_INPUTS, "Results can differ between live processing and a backlog"),
    ),
    KeptBehavior.TOMBSTONES_DEDUPLICATED: Difference(
        "0.2.0",
        "0.2.0",
        "stream.deduplicate() checks tombstones by record key, and an agent that skips failed "
        "records skips tombstones without an id",
        Harm(Exposure.DEDUPLICATED_TOMBSTONES, "A deletion can be dropped as a duplicate"),
    ),
    KeptBehavior.READY_DURING_OUTPUT_OUTAGE: Difference(
        "0.1.0",
        "0.2.0",
        "a stalled outbox and aborted transactions are only readiness warnings",
        Harmless("it concerns only health checks"),
    ),
    KeptBehavior.OUTBOX_MESSAGES_SEPARATE: Difference(
        "0.1.0",
        "0.3.0",
        "an outbox message of an Iceberg sink has the rows of one yield",
        Harmless("it costs only CPU time"),
    ),
    KeptBehavior.OFFSETS_IN_SUMMARIES: Difference(
        "0.1.0",
        "0.3.0",
        "the summaries of Iceberg snapshots repeat the outbox offsets",
        Harmless("it only enlarges metadata"),
    ),
    KeptBehavior.ACTIVE_NEEDS_OUTPUT: Difference(
        "0.3.0",
        "0.3.0",
        "a stalled outbox and aborted transactions fail /health/active",
        Harmless("it concerns only health checks"),
    ),
    KeptBehavior.PRODUCER_CLUSTER_IGNORED: Difference(
        "0.1.0",
        "0.3.0",
        "a broker_producer on another cluster causes only a warning",
        Harm(
            Exposure.SEPARATE_PRODUCER,
            "If broker_producer is another cluster, it gets no output",
            "Set only broker. To write to another cluster, see 'onceflow docs sinks-kafka'.",
        ),
    ),
    KeptBehavior.GROWTH_ACCEPTED_BY_FILE: Difference(
        "0.1.0",
        "0.3.0",
        "removing topics.json accepts the new partitions of an input",
        Harmless("a worker exits before a record uses the wrong state"),
    ),
    KeptBehavior.CALLS_NOT_DRAINED: Difference(
        "0.1.0",
        "0.3.0",
        "stops and rebalances wait for calls only if drain_timeout_s is set",
        Harmless("it only repeats calls, as a crash can"),
    ),
    KeptBehavior.FIXED_THREAD_POOL: Difference(
        "0.1.0",
        "0.3.0",
        "the default thread pool does not grow with concurrent calls",
        Harm(
            Exposure.CALLS_IN_THREADS,
            "A call can time out while it waits for a thread, which fails its record",
        ),
    ),
    KeptBehavior.RETRY_AFTER_IGNORED: Difference(
        "0.1.0",
        "0.3.0",
        "only agents with transient= or rate_limit= wait for a Retry-After",
        Harm(
            Exposure.UNPACED_RETRIES,
            "A record can exhaust its retries while the service has asked it to wait",
        ),
    ),
    KeptBehavior.FIXED_STATE_MEMORY: Difference(
        "0.1.0",
        "0.3.0",
        "state_memory_bytes does not follow the container's memory limit",
        Harmless("it concerns only memory"),
    ),
    KeptBehavior.SIMULATE_ONLY_WARNS: Difference(
        "0.2.0",
        "0.2.0",
        "onceflow simulate fails for a probable mistake only in strict mode",
        Harmless("it does not concern workers"),
    ),
    KeptBehavior.STRICT_MERGES: Difference(
        "0.3.0",
        "0.3.0",
        "a merge always waits for a record's retries and for an agent's set-up",
        Harm(
            Exposure.RETRIES_IN_MERGES,
            "A record that is retried until a later record has written its entry never gets that "
            "entry",
        ),
    ),
    KeptBehavior.SENDERS_NOT_AWAITED: Difference(
        "0.1.0",
        "0.3.0",
        "the topics of send(), through() and joins are not sorted, and lookups do not wait for "
        "their sources",
        Harm(
            Exposure.UNAWAITED_SENDERS,
            "In a backlog, records can be processed out of order, and lookups can miss entries",
        ),
    ),
    KeptBehavior.CALLBACK_ROWS_QUEUED: Difference(
        "0.1.0",
        "0.3.0",
        "the rows of a callback pass through a topic if nothing else writes to its sinks, and have "
        "the current time",
        Harm(
            Exposure.CALLBACK_ROWS,
            "An older row can overwrite a newer one that another table key has produced",
        ),
    ),
    KeptBehavior.DELAY_PER_PARTITION: Difference(
        "0.1.0",
        "0.3.0",
        "the idle timeout of a partition depends only on its own records",
        Harm(
            Exposure.EVENT_TIME,
            "A quiet partition can hold back windows, timers and joins for an hour",
        ),
    ),
    KeptBehavior.FULL_FETCHES: Difference(
        "0.1.0",
        "0.3.0",
        "fetches follow the memory budget only if memory_budget_bytes is set",
        Harmless("it concerns only memory"),
    ),
    KeptBehavior.KEY_ORDER_IGNORED: Difference(
        "0.1.0",
        "0.3.0",
        'in_order="key" has no effect without ahead= or rate_limit=',
        Harm(
            Exposure.IGNORED_KEY_ORDER,
            "The records of one key run concurrently, so they can read stale entries and lose "
            "updates",
        ),
    ),
    KeptBehavior.FAUST_APPS_MERGED: Difference(
        "0.3.0",
        "0.3.0",
        "the agents of a plain faust.App are merged if they share a table",
        Harm(
            Exposure.MERGED_FAUST_AGENTS,
            "An agent that waits for another one to write the table can stall",
        ),
    ),
}

KEY_FORMAT_BEHAVIORS: Final = frozenset(
    {KeptBehavior.QUOTED_KEYS, KeptBehavior.GROUP_BY_KEYS_CONVERTED}
)
"""The behaviours that an existing application keeps whichever release it selects."""


def list_behaviors(release: str) -> frozenset[KeptBehavior]:
    """Return the behaviours in which ``release``, such as "0.1.3", differs from this release."""
    return frozenset(
        behavior
        for behavior, (first, last, *_) in DIFFERENCES.items()
        if _parse_release(first) <= _parse_release(release) <= _parse_release(last)
    )


def _parse_release(release: str) -> tuple[int, ...]:
    return tuple(map(int, release.split(".")))


class Compatibility:
    """The behaviour of earlier releases that one application keeps.

    Codecs can be created before Kafka has shown which release the application last ran. So they
    hold this object, and test ``kept`` at each use.
    """

    def __init__(self, setting: str = "auto") -> None:
        self.release = CURRENT_RELEASE if setting == "auto" else setting
        self.kept = list_behaviors(self.release)
