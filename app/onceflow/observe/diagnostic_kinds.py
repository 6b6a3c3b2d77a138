"""The table of diagnostics: the name, severity, fix and description of each.

The names are a public interface: they are log events, labels of a metric, and entries of the
setting ``ignore_diagnostics``. ``make reference`` generates the manual's list from this table.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Self


class Severity(StrEnum):
    """What a diagnostic stops, unless ``ignore_diagnostics`` lists it."""

    ERROR = "error"
    """Stops every worker before its commit. The check has proof, and is never sampled."""

    SUSPICION = "suspicion"
    """Stops a strict worker. The code is usually wrong or unsafe, but nothing proves that."""

    ADVICE = "advice"
    """Stops nothing, and fails no test."""


def _row(name: str, severity: Severity, fix: str) -> tuple[str, Severity, str]:
    return name, severity, fix


_RECOMPUTE = (
    "If the table has entries, then run 'onceflow reset MODULE:APP --execute' with the corrected "
    "code: the workers recompute all tables from the retained input, and emit all results again. "
    "'onceflow check' shows whether that is needed."
)
_REPARTITION_INPUTS = (
    f"Repartition the inputs by their keys with ``app.group_by()``. {_RECOMPUTE} Switching a "
    "producer's partitioner does not move stored entries."
)


class DiagnosticKind(StrEnum):
    """The names of all diagnostics. The docstring of each is its description in the manual.

    Attributes:
        severity: What the diagnostic stops.
        fix: What to do, as in the manual. A report can give a more specific text.
    """

    severity: Severity
    fix: str

    def __new__(cls, name: str, severity: Severity = Severity.ADVICE, fix: str = "") -> Self:
        kind = str.__new__(cls, name)
        kind._value_ = name
        kind.severity = severity
        kind.fix = fix
        return kind

    @property
    def action(self) -> str:
        """The fix as a clause of a message, without markup."""
        return self.fix[0].lower() + self.fix[1:].replace("``", "").removesuffix(".")

    AGENT_REPLACED = _row(
        "agent_replaced",
        Severity.ERROR,
        "Give each agent its own ``name=``.",
    )
    """Two agents have the same name, so only the last one would run. The default name consists of
    the module and the function, so this happens to agents from a loop, a factory, or several
    objects of a class."""

    PATTERN_TOPIC_REJECTED = _row(
        "pattern_topic_rejected",
        Severity.ERROR,
        "Remove the cause that the message names, or exclude the topic from the pattern.",
    )
    """A topic matches a pattern, but [cannot be read](operators.md#topics-that-match), so the
    results would lack its records."""

    PATTERN_RECORDS_LOST = _row(
        "pattern_records_lost",
        Severity.ERROR,
        "If only the topic's ACLs were revoked, grant them again. Otherwise send any unprocessed "
        "records again from their source, to a topic that matches, and state the loss in "
        "``ignore_diagnostics``.",
    )
    """A topic of a pattern was deleted or recreated while it had unprocessed records, or while no
    worker was reading it."""

    CALLBACK_NEVER_CALLED = _row(
        "callback_never_called",
        Severity.ERROR,
        "Give the table windows with a grace period, as in ``tumbling(60, grace=10)``.",
    )
    """A table has ``on_window_close``, but no windows with ``grace=`` or ``expires=``, so nothing
    closes."""

    WINDOWS_NEVER_CLOSE = _row(
        "windows_never_close",
        Severity.ADVICE,
        "Give the windows ``grace=`` to close them, or ``expires=`` to only delete old windows. "
        "Set tables, global tables and ``key_index=True`` need ``expires=``.",
    )
    """The windows of a table or aggregate have neither ``grace=`` nor ``expires=``. No result is
    ever final, and the state grows without limit."""

    TOPIC_MISSPELT = _row(
        "topic_misspelt",
        Severity.ADVICE,
        "Correct the name. With ``topic_allow_declare=False``, workers create no topics.",
    )
    """A declared topic does not exist yet, and its name differs from that of another topic only in
    case, in separators or by one mistyped letter."""

    WEB_LOOPBACK_ONLY = _row(
        "web_loopback_only",
        Severity.ADVICE,
        'Set ``web_bind="0.0.0.0"`` to serve the views to other hosts, without authentication, or '
        '``web_bind="127.0.0.1"`` to confirm the default.',
    )
    """The application has web views and no ``web_bind``, so they are served on loopback only.
    Neither clients nor workers on other hosts, or in other containers, can reach them."""

    SEND_LOOP_WAITS = _row(
        "send_loop_waits",
        Severity.ADVICE,
        "Use ``send_batch()``, or move the loop into an ``@app.task``, where sends do not wait.",
    )
    """A ``task`` that may be a request handler sends in a loop, and waits for each commit."""

    ORDER_NOT_KEPT = _row(
        "order_not_kept",
        Severity.ERROR,
        'Apply the remedy for the ``cause``, or accept any order with ``order="arrival"``.',
    )
    """An ``order="time"``, timers or a TTL need an order of ``topic`` that cannot be restored, or a
    record has been overtaken by newer ones or would overtake a callback."""

    EDGE_OBSERVED_LATE = _row(
        "edge_observed_late",
        Severity.ERROR,
        "Add the ``uses=`` that the message names.",
    )
    """An agent or callback first used a table or topic after event time had advanced without it, so
    results may differ from those with a known edge."""

    SUBSCRIBED_LATE = _row(
        "subscribed_late",
        Severity.ERROR,
        "Declare an agent on the topic, or call ``topic.stream()`` before the agent's first "
        "``await``. If the stream needs only the records from then on, silence the diagnostic.",
    )
    """A stream over ``topic`` was opened after other agents or streams had received records of that
    topic, as in ``@app.task``, or in an agent after a long ``await``. It has missed those records.
    A stream in a web view, or in a task that nothing awaits, is not reported."""

    REPARTITION_TOPIC_SHARED = _row(
        "repartition_topic_shared",
        Severity.ERROR,
        "Give one ``group_by()`` another ``name=``, or delete the group of a retired application.",
    )
    """The application ``other`` has committed offsets on a repartition ``topic`` of this
    application, and is running or has read further. Each would also process the records of the
    other."""

    TOO_MANY_PARTITIONS = _row(
        "too_many_partitions",
        Severity.ADVICE,
        "Run more workers or processes (``--processes``), or use fewer partitions. ``onceflow "
        "check`` says how many workers are needed.",
    )
    """For a minute of traffic, the worker has had more input and changelog ``partitions`` than one
    worker can keep up with. Its commits get slow, and its results late."""

    COMMITS_SLOW = _row(
        "commits_slow",
        Severity.ADVICE,
        "Run more workers or processes, use fewer partitions, or allow a longer commit interval "
        "with the settings that ``action`` names. Check the latency of the brokers and sinks.",
    )
    """For a minute, the worker has been behind, and commits have taken most of its time."""

    VALUE_NOT_ASSIGNED = _row(
        "value_not_assigned",
        Severity.ERROR,
        "To store the change, read the entry once, change the value, and assign it on every path: "
        "``table[key] = value``. Otherwise change a ``copy.deepcopy(value)``.",
    )
    """A table value was changed in place, and the change can be neither stored nor safely
    discarded. The code assigns something made from the value on another path, as in ``if is_large:
    table[key] = {**cart, "large": True}``. Or it has changed two copies of one entry, or a value
    that it has kept from an earlier record. If this is silenced, such a change is discarded."""

    VALUE_CHANGES_IN_TRANSIT = _row(
        "value_changes_in_transit",
        Severity.ADVICE,
        "Unless that is intended, as with a serializer that rounds, declare the topic with a "
        "class that reads what it writes.",
    )
    """An object of the class ``value_type`` was sent to ``topic``, which the application reads
    itself, and does not arrive as it was sent. ``problem`` names the field."""

    PRIVATE_FIELDS_OMITTED = _row(
        "private_fields_omitted",
        Severity.ADVICE,
        "To publish them, rename them or send ``dataclasses.asdict(value)``. If they are meant to "
        "be private, silence the advice.",
    )
    """A value was sent to ``topic`` without its private ``fields``, whose names begin with an
    underscore. They are written only if the application itself reads the topic with a structured
    value type, such as a dataclass."""

    OVERLAPPING_WINDOWS_ASSIGNED = _row(
        "overlapping_windows_assigned",
        Severity.ERROR,
        "Update each window from its own value: ``table[key] += x``, or "
        "``table[key].apply(function, x)``.",
    )
    """A record read a hopping or sliding window, and assigned a value that depends on it, as in
    ``table[key] = table[key].value() + 1``, or changed the value in place. The read sees one
    window, but the record belongs to several."""

    CLOSED_WINDOW_READ = _row(
        "closed_window_read",
        Severity.ERROR,
        "Make ``grace=`` or ``expires=`` at least as long as the argument of ``delta()``, or let "
        "``on_window_close`` keep its result in another table. In that callback, use its second "
        "argument for the window that closes.",
    )
    """``delta()`` went back to a window that had closed at the record's time, or
    ``on_window_close`` read a closed window. Closed windows are deleted, so the result would be the
    default, or too low."""

    WINDOW_WRITTEN_FOR_BATCH = _row(
        "window_written_for_batch",
        Severity.ERROR,
        "Iterate over single records, or use ``take_events()`` and pass each one: "
        "``table[key].apply(function, x, event)``.",
    )
    """A windowed table was written while processing a list or batch whose records belong to
    different windows. They would all count in the windows of one record."""

    LATE_AFTER_SILENCE = _row(
        "late_after_silence",
        Severity.ADVICE,
        "Give the ``topics`` a longer idle timeout (``idle_after=``), or the table a longer grace "
        "period (``grace=``).",
    )
    """Records arrived late because the watermark advanced and closed their windows while their
    producer paused or was behind the others. ``onceflow_late_records_total`` counts further late
    records."""

    DEDUPLICATION_LATE = _row(
        "deduplication_late",
        Severity.ADVICE,
        "Increase ``grace=``, and check the records in the late topic.",
    )
    """A record arrived too late for ``deduplicate`` to check whether it is a duplicate. It is
    ``lag_s`` seconds behind stream time, which exceeds the grace period.
    ``onceflow_late_records_total`` counts all such records."""

    TTL_TIME_AHEAD = _row(
        "ttl_time_ahead",
        Severity.ADVICE,
        "Look for a producer with a wrong clock or an outage. A lower ``clock_ahead_ms`` ignores "
        "future timestamps, and ``idle_after=`` waits for a producer.",
    )
    """The event time of ``table`` is ``ahead_s`` ahead of the wall clock or of a record. Its
    entries may have expired early."""

    AMBIGUOUS_TIME = _row(
        "ambiguous_time",
        Severity.ERROR,
        "Declare the topic with ``time=`` and ``time_zone=``, and give timers and versioned tables "
        "times with a zone. If the diagnostic is ignored, local times are read as UTC.",
    )
    """A result depends on the zone or the unit of times that do not state it. That is the case in
    calendar windows, windows with an offset, timers and TTLs, and wherever times from different
    sources are compared. A stray record of this kind only fails."""

    IMPLAUSIBLE_WINDOW_TIME = _row(
        "implausible_window_time",
        Severity.ADVICE,
        "None if the window size and ``expires=`` have the same unit. Otherwise declare the topic "
        "with ``time=``, and remove ``relative_to_field()`` or ``timestamp=``.",
    )
    """``relative_to_field()``, or ``timestamp=`` of an aggregate, got a number that means a year
    from 2200 on, so it probably has another unit. It is used without conversion."""

    WINDOW_BOUNDS_CONFLICT = _row(
        "window_bounds_conflict",
        Severity.ADVICE,
        "Add up each key's results for the periods that begin or end near ``stored``.",
    )
    """A partition of ``table`` has calendar windows with different bounds for one period, because a
    rescale has mixed the state of workers with different time zone databases. A key that gets
    further records for that period can have two results, each with a part of its records."""

    CALLBACK_BEFORE_RECORD = _row(
        "callback_before_record",
        Severity.ADVICE,
        "Lengthen ``grace=`` of the timers, or ``ttl=``, by the delay between your producers. For "
        "the result of a window, timer or join, lengthen it by that one's grace period.",
    )
    """A timer fired, or ``on_expire`` ran, before an older record that uses its key, so the record
    could not prevent the call. Workers check a sample of the keys."""

    IDLE_TIMEOUT_MISSING = _row(
        "idle_timeout_missing",
        Severity.ADVICE,
        "Set ``idle_after=`` on both topics.",
    )
    """Of two topics that ``send()`` connects, only one has ``idle_after=``. That time has passed,
    but windows or timers still wait for the estimated idle timeout of the other, ``topic``."""

    EVENT_TIME_CYCLE = _row(
        "event_time_cycle",
        Severity.ADVICE,
        "Give the returning results a table of their own, and an agent of their own if they pass "
        "through a topic. Declare ``uses=`` on the agents and callbacks that no longer use a "
        "table, or never did.",
    )
    """The results of a window, join or timer can return to ``table``, directly or through topics. A
    watermark cannot wait for itself, so results within the cycle can be late."""

    EXPIRED_WINDOW_CHAINED = _row(
        "expired_window_chained",
        Severity.ERROR,
        "Replace ``expires=`` with ``grace=``, and ``relative_to_field()`` with ``time=`` of the "
        "topic.",
    )
    """The callback of ``table`` feeds other windows or timers, but ``table`` has ``expires=`` and
    cannot close by their watermark. It is global, or uses another time than that of its records, or
    the code does not show the connection. Its results could come too late."""

    TABLE_WAIT_OVER = _row(
        "table_wait_over",
        Severity.ADVICE,
        "Find out what delays the tables' topics, or raise or remove ``wait=``.",
    )
    """Records were processed although a table had not caught up, because their agent's ``wait=``
    had passed. ``onceflow_waits_given_up_total`` counts these records."""

    TABLE_READ_AHEAD = _row(
        "table_read_ahead",
        Severity.ADVICE,
        "Unless it is a global table of reference data, read the table in the agent or with "
        "``lookup()``.",
    )
    """An ``ahead=`` function reads a table. It sees only committed entries, and unless the table is
    global, only those of its own worker. A repeated call may see newer entries."""

    ORDER_NOT_GUARANTEED = _row(
        "order_not_guaranteed",
        Severity.ADVICE,
        "The message names the remedy for each ``cause``.",
    )
    """The order of ``topic`` is not restored, because its records pass through a cycle or a
    callback, or are handled in lists. Ignoring this advice also accepts ``order_not_kept``."""

    CONCURRENCY_IGNORED = _row(
        "concurrency_ignored",
        Severity.ADVICE,
        "Move that feature to another agent, or remove ``concurrency=``. See "
        "'onceflow docs key-order#limits'.",
    )
    """An agent with ``in_order="key"`` uses a feature that cannot run concurrently, so it processes
    one record at a time."""

    CALLS_CONFLICT = _row(
        "calls_conflict",
        Severity.ADVICE,
        "Read shared entries after the call, or update them in a later agent.",
    )
    """An entry of ``table`` keeps changing while a record of an agent with ``in_order="key"`` is
    running. Its calls are repeated, and other users of the table wait."""

    TABLE_KEY_SPLIT = _row(
        "table_key_split",
        Severity.ERROR,
        f"Repartition the stream by the table's key with ``group_by()``. {_RECOMPUTE} If each "
        "partition is meant to have its own entries, or the key occurs in only one, declare the "
        "table with ``per_partition=True`` instead.",
    )
    """A table, timers or an aggregate with several partitions were used with a key that does not
    belong to the record's key. Each partition would have its own value, and none the total."""

    SINK_KEY_SPLIT = _row(
        "sink_key_split",
        Severity.ERROR,
        "Repartition the input by the sink's key with ``app.group_by()``. If any of a key's rows "
        "may win, or they have different columns, list the sink in ``ignore_diagnostics``.",
    )
    """Two partitions write the same row of ``sink``. There is no order between partitions, so an
    older row could replace a newer one. A worker compares each row with its last 50,000 keys, and
    with the keys that other workers have published."""

    GROUP_KEY_SPLIT = _row(
        "group_key_split",
        Severity.ERROR,
        "Make the key function return each key in one form, for example with "
        "``Decimal.normalize()``, ``float()`` or ``astimezone(UTC)``. Choose the form that the "
        "stored keys have, or rebuild the state.",
    )
    """The key function of ``group_by()`` has returned equal keys with different bytes, such as 1.5
    and 1.50. They go to different partitions of ``topic``, so their state would be split."""

    VALUE_TYPE_MISSING = _row(
        "value_type_missing",
        Severity.ERROR,
        "Declare the table with a ``value_type=`` that names the class, or assign plain data.",
    )
    """A value that was assigned to ``table`` would be read back unequal. Unless ``value_type``
    names its class, an enum member comes back as its value, and a dataclass as a dict."""

    TABLE_KEY_ELSEWHERE = _row(
        "table_key_elsewhere",
        Severity.ERROR,
        "Repartition the stream with ``group_by()`` by the key that is looked up, or use a "
        "``GlobalTable``. If the entry is always in the record's partition, declare the table "
        "with ``per_partition=True``.",
    )
    """A table that follows a topic was read with another key than the record's. An agent sees only
    the partition of its current record, so it would miss the entry. Silencing this diagnostic
    allows reads with any key in any table."""

    PARTITION_COUNTS_DIFFER = _row(
        "partition_counts_differ",
        Severity.ERROR,
        "Repartition the stream with ``group_by()`` to the table's count, or use a "
        "``GlobalTable``.",
    )
    """An agent uses a table whose partition count is not that of the agent's topic, so its lookups
    would miss entries. This is reported at startup and by ``onceflow check`` if the agent's code
    shows it, and otherwise at the first lookup."""

    TABLE_ROWS_ELSEWHERE = _row(
        "table_rows_elsewhere",
        Severity.ERROR,
        "To see all entries, declare the table with ``partitions=1``, and repartition each stream "
        "that uses it with ``group_by(..., partitions=1)``. If the table has entries, also give it "
        "a new name. A table that follows a topic can be a ``GlobalTable`` instead. For a result "
        "per partition, declare the table with ``per_partition=True``.",
    )
    """An agent or callback iterates over a table, takes its length or clears it, but sees only the
    partition of its current record. So does a scan by a prefix that does not begin with the
    record's key. A ranking or a total would lack the other partitions. A
    global table that the application writes has the other partitions, but not as of the record.
    Silencing this diagnostic for it accepts that, also for lookups."""

    RECORD_KEY_ELSEWHERE = _row(
        "record_key_elsewhere",
        Severity.ERROR,
        _REPARTITION_INPUTS,
    )
    """The records of a topic are not in the partitions that murmur2, CRC32 or FNV-1a choose for
    their keys, so a key can have entries in several partitions. If the producer has a partitioner
    of its own for all topics of a table, declare the table with ``per_partition=True``."""

    PARTITIONERS_DIFFER = _row(
        "partitioners_differ",
        Severity.ERROR,
        _REPARTITION_INPUTS,
    )
    """Topics that use the same table have different partitioners. Joins and table lookups would
    miss matches. Results that other workers have committed before they stop can lack the records of
    the refused partitions, so consumers must replace them with the recomputed ones."""

    PARTITIONER_CHANGED = _row(
        "partitioner_changed",
        Severity.ERROR,
        _REPARTITION_INPUTS,
    )
    """The producer of a topic has changed its partitioner, or its producers use different ones. A
    key would have state in two partitions."""

    GLOBAL_TABLE_CONFLICT = _row(
        "global_table_conflict",
        Severity.ERROR,
        "Repartition the stream by the table's key with ``group_by()``. If a record needs several "
        "keys, use a new table with ``partitions=1`` behind ``group_by(..., partitions=1)``. If "
        "only one partition ever uses a key, declare the table with ``per_partition=True``.",
    )
    """Code that writes a global table has used a key that does not belong to the record's key.
    Several partitions could write that key, and a read could be older or newer than its record. To
    accept such reads, but no such writes, silence ``table_key_elsewhere`` for the table."""

    KEY_FORMAT_MISMATCH = _row(
        "key_format_mismatch",
        Severity.ERROR,
        "Declare the topics with the same ``key_type`` and ``key_serializer``, or repartition one "
        "of them with ``group_by()``.",
    )
    """Keys that mean the same cannot match. Either a ``bytes`` key was looked up in a table that
    has it as a string, or records spell one key in several ways, such as plain and JSON strings."""

    AMBIGUOUS_KEY = _row(
        "ambiguous_key",
        Severity.ADVICE,
        "None if that is intended. Otherwise use each key in one form and with one type.",
    )
    """JSON does not tell the keys of a table or topic apart as Python does. For example, a UUID and
    its text share an entry, or a key is read back as another one. The record is processed."""

    STATE_ABANDONED = _row(
        "state_abandoned",
        Severity.ERROR,
        "Restore the name, or rename it in a blue/green upgrade with ``renamed=``. If the state "
        "is obsolete, add the printed entry to ``ignore_diagnostics``. Delete the changelog topic "
        "only after all workers with the old code have stopped.",
    )
    """The previous deployment stored state under a name that the program no longer declares. A
    renamed table, aggregate or join would start empty, and renamed timers would never fire."""

    UNSAFE_DEPLOYMENT = _row(
        "unsafe_deployment",
        Severity.ERROR,
        "Follow the deployment plan, which the error and ``onceflow check`` print.",
    )
    """The program has a change that needs more than a rolling restart, and its method was not
    followed: old workers still run, or a table has state that the new code would not find."""

    COPY_IS_STANDBY = _row(
        "copy_is_standby",
        Severity.ADVICE,
        "A worker refuses to begin such an upgrade, so it only warns of one that has begun. If "
        "the output is meant to move, silence the diagnostic, which also allows the first start. "
        "Otherwise remove the setting, and choose a new suffix. To start a copy with state, use "
        "``onceflow savepoint restore --into``.",
    )
    """A copy (``--into``) has ``upgrade_from=`` or ``after=``, so it is the standby of a blue/green
    upgrade, and emits nothing. A cutover ends the original's output, and only the topics and sinks
    with the suffix get output from then on."""

    HISTORY_SKIPPED = _row(
        "history_skipped",
        Severity.ADVICE,
        "If the agent needs those records, run it in an application with another id.",
    )
    """An agent was added for a topic that the application already reads. It starts at the committed
    offsets, and does not get the earlier records. This is not reported if the deployment also
    removes an agent, which may be a rename."""

    STATE_REINTERPRETED = _row(
        "state_reinterpreted",
        Severity.ERROR,
        "Restore the definition, or compute the state from the input again, with ``rebuild=`` in "
        "a blue/green upgrade or with 'onceflow reset'.",
    )
    """Stored state was written under another definition, such as another window size, key class,
    field type, serializer or followed topic, or another ``key``, ``value`` or ``timestamp`` of an
    aggregate. Results would be partial, or mix old and new values."""

    FIELD_RENAMED = _row(
        "field_renamed",
        Severity.ERROR,
        "Go back to the previous code, make the former name an alias of the new field, or declare "
        "both fields and move the value in the agent.",
    )
    """The class of a table's values has lost one field and gained another. If that is a rename, the
    new field would not get the stored value."""

    FIELD_DROPPED = _row(
        "field_dropped",
        Severity.ERROR,
        "To keep the field, deploy code that declares it. Or change the item in place, or replace "
        "one list item per assignment, at its position. Removing the item and adding the new one "
        "in separate assignments erases the field, and so does silencing this diagnostic.",
    )
    """A stored item of a list or set has a field that its class does not declare. A record removed
    that item and added another, and nothing shows whether the new item replaces it and is to keep
    the field. If this is silenced, no new object in the table inherits such fields."""

    TABLE_KEYS_CHANGED = _row(
        "table_keys_changed",
        Severity.SUSPICION,
        "Restore the topic's previous ``key_type``, or convert the key before using it, as in "
        "``totals[key.encode()]``. If the entries were imported, import them again with the right "
        "``--type`` and ``--existing replace``. To start with an empty table, give it a new name.",
    )
    """The program writes keys of a different type than the keys already in the table. So it creates
    new entries instead of finding the existing ones. ``written`` shows one of the new keys, and
    ``stored`` shows one of the existing keys."""

    RECORDS_LEFT_BEHIND = _row(
        "records_left_behind",
        Severity.ERROR,
        "Restore the previous name (for a ``group_by()``, also the name of its agent), and drain "
        "the application before you change it. See 'onceflow docs deploying-changes'.",
    )
    """Records or rows wait in an internal topic or an outbox that the program no longer reads, or
    old workers can still add some. The cause is that an agent, a ``group_by()``, a join or an
    outbox sink was renamed or removed."""
