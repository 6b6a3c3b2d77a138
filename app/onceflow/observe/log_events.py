"""Defines the events that onceflow logs.

The event names are a public interface, because users search for them and alert on them. Each name
is a constant in snake_case, never a formatted sentence. Variable data goes into separate keys of
the log line. Only changes of state are logged at INFO, so a worker in a steady state logs nothing.

``make reference`` generates the manual's reference from the events' docstrings. Each docstring has
the form ``level: meaning``. Warnings and errors also have a paragraph ``Action: ...``.
"""

from __future__ import annotations

from enum import StrEnum


class LogEvent(StrEnum):
    """The names of all events that onceflow logs."""

    LIBRARY_LOG = "library_log"
    """any: A log line of Faust, librdkafka, another library or your own program. Its text is in
    ``message``, and its origin in ``logger``. The fields of ``extra=`` and of structlog are further
    keys. A field whose name is ``ts``, ``level``, ``event``, ``logger``, ``message``, ``app``,
    ``worker_id``, ``incarnation``, ``task`` or ``commit_epoch`` gets the prefix ``extra_``."""

    DJANGO_CONNECTION_LOST = "django_connection_lost"
    """warning: A connection of Django's ORM to ``database`` no longer works, or its server has
    rejected a write as read-only. The connection is replaced. The state of its session, such as
    advisory locks and temporary tables, is lost.

    Action: None after a restart or a switchover. If it recurs, look for an idle timeout in the
    server or in a proxy."""

    HTTP_LISTENING = "http_listening"
    """info: The HTTP server for the status page, metrics and health checks listens at ``url``."""

    HTTP_PORT_TAKEN = "http_port_taken"
    """warning: The default HTTP address is in use, or another application in this process uses the
    configured address. The worker listens on the port in ``used`` instead.

    Action: Set ``ONCEFLOW_HTTP`` to choose the address."""

    HTTP_STOPPED = "http_stopped"
    """debug: The HTTP server has stopped."""

    ROWS_IN_CLEAR = "rows_in_clear"
    """warning: Workers forward interactive queries without encryption, which exposes the token
    and the results. The cause is that ``http_advertised`` is an ``http://`` URL whose host is
    not loopback.

    Action: Advertise an ``https://`` URL. Or, if the network is trusted, set
    ``http_exposure=allow``.
    """

    WEB_PORT_TAKEN = "web_port_taken"
    """warning: The default port of Faust's web server is in use. The web views are served on the
    port in ``used`` instead.

    Action: Set Faust's ``web_port``."""

    WORKER_STARTED = "worker_started"
    """info: The worker has started. The line has the brokers, the data directory, and the versions
    of onceflow and librdkafka."""

    CALLS_DRAINING = "calls_draining"
    """info: Before it stops, the worker waits up to ``drain_timeout_s`` for the ``calls`` in
    flight, and for the agents to process their results."""

    WORKER_STOPPING = "worker_stopping"
    """info: The worker has begun a graceful shutdown. It finishes the records in progress and
    commits."""

    WORKER_STOPPED = "worker_stopped"
    """info: The worker has stopped."""

    WORKER_FAILED = "worker_failed"
    """critical: An error stops the worker. ``error`` has the cause, and ``exit_code`` the exit
    code. Committed results are not affected.

    Action: Follow the advice in ``error``. After exit code 4, do so before you restart any
    worker."""

    STANDS_STILL = "stands_still"
    """error: The worker is stalled: work has waited without progress for longer than the stall
    threshold, which is 135 s with default settings. The readiness check fails. If the stall lasts
    five times as long, the worker exits with code 1, unless it is waiting for Kafka or a sink.

    Action: ``error`` says what is waiting. Check that agent, broker or sink."""

    RUN_GOES_ON = "run_goes_on"
    """info: Progress of a bounded run (``--until-end``). ``left`` is the total amount of
    remaining work. ``of`` lists up to five things that the run is waiting for, each with its
    amount, and names any paused agents.
    """

    RUN_OVER = "run_over"
    """info: A bounded run (``--until-end``) has processed and committed all of its input."""

    RUN_LEFT_OPEN = "run_left_open"
    """info: A bounded run leaves windows, sessions, timers or unmatched records open, because they
    are not due yet. ``tables`` lists their tables, each with its next due time."""

    RUN_DEAD_LETTERED = "run_dead_lettered"
    """error: A bounded run has finished, but exits with code 1 because it has dead-lettered
    ``records`` records.

    Action: Fix the cause and replay the records, or accept them with ``on_error="dead_letter"``."""

    MARKERS_NOT_PASSED = "markers_not_passed"
    """warning: A bounded run ended before its offsets were committed past the last transaction
    markers of its input. Once retention has deleted them, they look like lost records.

    Action: Run the application again within the retention of these topics."""

    INVARIANT_VIOLATED = "invariant_violated"
    """critical: An internal consistency check failed, which is a bug in onceflow. The open
    transaction is not committed, and the worker exits with code 4.

    Action: Keep the log and the data directory, and report the bug."""

    PARTITIONS_ASSIGNED = "partitions_assigned"
    """info: A rebalance assigned ``partitions`` to this worker."""

    PARTITIONS_REVOKED = "partitions_revoked"
    """info: A rebalance revoked ``partitions`` from this worker."""

    PARTITIONS_LOST = "partitions_lost"
    """warning: The worker lost its partitions because Kafka received no heartbeat for
    ``session_timeout_ms``, or a topic of a pattern was deleted. Their new owners reprocess the
    uncommitted records.

    Action: If it repeats without a deletion, look for CPU starvation, a slow network, or agents
    that block the event loop."""

    PARTITIONS_ADDED = "partitions_added"
    """info: The input ``topic`` has grown from ``before`` to ``partitions`` partitions. No state
    depends on its partitioning, so the new partitions are read from their beginning."""

    PATTERN_TOPIC_JOINED = "pattern_topic_joined"
    """info: The worker reads ``topic``, which matches a pattern and has ``partitions``
    partitions."""

    PATTERN_TOPIC_EXCLUDED = "pattern_topic_excluded"
    """info: ``topic`` matches a pattern, but is not read, because it is an output of the
    application."""

    PATTERN_TOPIC_DELETED = "pattern_topic_deleted"
    """warning: A topic of a pattern was deleted, or its ACLs were revoked. The records before
    ``offsets``, which is keyed by partition, were processed; later ones may have been too.

    Action: None, unless ``pattern_records_lost`` follows."""

    PARTITIONS_SETTLING = "partitions_settling"
    """warning: A rescale is not finished. The new partitions of ``topics`` are not consumed yet,
    and the watermark does not advance, so windows stay open.

    Action: Restart the producers, or wait for the settling time (``--settle``). Then stop the
    workers, and run ``onceflow rescale`` again with ``--execute``, and with ``--settled TOPIC`` for
    each input.
    """

    SAVEPOINT_HOLD_ENDED = "savepoint_hold_ended"
    """info: The worker has waited for ``paused_s`` seconds between two transactions, so that
    ``onceflow savepoint create`` could find a consistent cut."""

    ROLE_CHANGED = "role_changed"
    """info: The role of this version in a blue/green upgrade has changed. ``role`` is ``speaks``
    (active), ``follows`` (shadow mode), ``finishes`` (draining), ``ready`` (about to become active)
    or ``rests`` (inactive). ``other`` is the id of the other version."""

    CALLS_NOT_BLOCKED = "calls_not_blocked"
    """warning: This worker runs in shadow mode or with ``--into``, and has imported the database
    drivers in ``libraries``. They are written in C, so onceflow cannot block their queries.

    Action: Make agents skip these queries while ``app.is_shadow`` is true."""

    CUTOVER_CANCELLED = "cutover_cancelled"
    """warning: A cutover or rollback was cancelled, and the version that was active before is
    active again. ``waiting_for`` lists what this worker had not finished. An empty list means that
    this worker was not the cause. Either another worker had not finished, or the command refused
    to switch versions, or the command was interrupted.

    Action: Read the command's output, and look for this event in the logs of the other workers.
    """

    PAST_NOT_KEPT = "past_not_kept"
    """warning: ``state_history`` is set, but the state history cannot be recorded. Processing
    continues, but ``onceflow replay`` cannot go back to this period.

    Action: Grant the ACLs to create ``topic`` and to alter the configuration of the changelog
    topics, or configure the topics as ``action`` says."""

    TASK_TAKEN_OVER = "task_taken_over"
    """info: The worker has become the owner of ``task``. The previous owners in ``fenced`` can no
    longer commit for its partitions."""

    TASK_RESTORING = "task_restoring"
    """info: Progress of a state restore: ``remaining`` changelog records are still to be read."""

    TASK_RESTORED = "task_restored"
    """info: The state stores of ``tasks`` have been restored from their changelogs, which took
    ``elapsed_s`` seconds."""

    TASK_DEFERRED = "task_deferred"
    """info: The ``tasks`` need a long restore. It runs in the background, while the worker
    processes its other tasks."""

    JOIN_POSTPONED = "join_postponed"
    """warning: This worker gets no partitions until the ``members`` of the group have left. If they
    run ``agent`` without its pending topic, it is ready meanwhile. If their release cannot run
    beside this one, it exits after a minute.

    Action: Continue the rolling restart, or stop those workers."""

    WARMING_UP = "warming_up"
    """info: The worker joins its group when ``cold_stores`` standby replicas, on any worker, have
    caught up. Its own lack ``remaining`` changelog records."""

    WARM_UP_TIMED_OUT = "warm_up_timed_out"
    """warning: The worker joins its group although not all standby replicas are warm.

    Action: Raise ``warm_up_timeout_s``, or look for a worker that cannot catch up."""

    STANDBY_UNAVAILABLE = "standby_unavailable"
    """warning: The worker cannot keep some or all of its standby replicas. Processing continues,
    but a failover may need a full restore.

    Action: Remove the cause that the line names. The worker tries again every 30 seconds."""

    STANDBY_MISPLACED = "standby_misplaced"
    """warning: Kafka has assigned other tasks to the worker than predicted, so standby replicas may
    be on the wrong workers.

    Action: Remove ``client.rack``, and let all workers read the same topics."""

    STORE_DELETED = "store_deleted"
    """info: The worker has deleted the store of a ``task`` that it has not needed for
    ``state_cleanup_delay_s``."""

    TASK_RUNNING = "task_running"
    """info: ``task`` has started to process records."""

    TASK_CLOSED = "task_closed"
    """info: ``task`` has been closed on this worker, after a rebalance or during a shutdown.
    A task that a rebalance returns to the same worker normally stays open."""

    DATA_FILE_DAMAGED = "data_file_damaged"
    """warning: The file ``path`` in the data directory is empty or damaged, and is replaced.

    Action: Check the disk."""

    STORE_DAMAGED = "store_damaged"
    """error: A running worker has found a damaged file in a state store, and rebuilds the store.

    The worker is not ready meanwhile, and no record counts as failed.

    Action: Check the disk."""

    STORE_REBUILT = "store_rebuilt"
    """warning: A local state store cannot be trusted, so it is discarded and restored from its
    changelog.

    Action: Check ``reason``. Typical causes are a data directory from another Kafka cluster, a
    recreated topic, or a wrong system clock."""

    OPEN_FILES_FEW = "open_files_few"
    """warning: The limit on open files (``allowed``) is lower than the state stores need
    (``needed``), so large tables will be slow.

    Action: Raise the limit with ``ulimit -n``, or with ``LimitNOFILE=`` in a systemd unit."""

    MEMORY_BUDGET_LOW = "memory_budget_low"
    """warning: The memory budget is below 300 MiB, or too small for the sizes that are set
    explicitly. The worker runs, but may exceed the budget in a backlog or with large state.

    Action: Raise the container's memory limit or ``memory_budget_bytes``, run fewer processes in
    the container, or lower the settings that ``action`` names."""

    MEMORY_BUDGET_SHRINKS_FETCHES = "memory_budget_shrinks_fetches"
    """warning: An explicit memory budget makes fetches smaller, and the application depends on
    arrival order. In a backlog, some partitions run far ahead, which can change its results.

    Action: Set ``kafka.fetch.max.bytes`` to the value in ``action``, or remove
    ``memory_budget_bytes``."""

    MEMORY_LIMIT_UNKNOWN = "memory_limit_unknown"
    """warning: The worker runs in Amazon ECS, but neither its control groups nor the task metadata
    endpoint gave a memory limit. It uses the default budget, which may exceed the task's memory.

    Action: Set ``memory_budget_bytes``."""

    STATE_MEMORY_LOW = "state_memory_low"
    """warning: RocksDB's indexes and filters fill more than half of the block cache. Lookups become
    much slower once they no longer fit.

    Action: Raise ``state_memory_bytes`` to the value in ``action``, or add workers."""

    WATERMARK_BEHIND = "watermark_behind"
    """warning: A table has open windows or timers, and its watermark is more than ten minutes
    behind the wall clock and not catching up. ``topic`` and ``partition`` name the partition that
    it waits for. This is expected while historical input pauses.

    Action: Check that partition's consumer lag and its producer. If it is only quiet, give the
    topic an idle timeout (``idle_after=``)."""

    CALLBACK_ROWS_DEFERRED = "callback_rows_deferred"
    """warning: A callback of ``table`` and the functions in its ``sink=`` took a quarter of
    ``record_timeout_s``. Its other ``rows`` reach the sinks later, so newer rows can overtake them.

    Action: Move slow functions from ``sink=`` to an agent, or raise ``record_timeout_s``.
    """

    CALLBACK_ROWS_REROUTED = "callback_rows_rerouted"
    """warning: Older rows of a callback may have passed through the rows ``topic``, and so entered
    other outbox partitions than its next rows will. The task of ``partition`` pauses until they are
    delivered.

    Action: None, unless ``onceflow_outbox_lag`` does not fall.
    """

    PARTITION_WAITING = "partition_waiting"
    """warning: A partition has records, but has committed none for ``waited_s``. ``chain`` says
    what it waits for, what that waits for, and so on. The event is repeated every ten minutes.

    Action: Remove the last cause in the chain. If another worker owns that partition, see its log.
    """

    RETRY_OVERTAKEN = "retry_overtaken"
    """warning: A record failed in ``agent`` after it had found no entry in ``table``. The merged
    inputs that write the table go ahead of its retries until the entry exists.

    Action: None, if entries can arrive after their first lookup. To keep the order instead, give
    the agent ``order="time"``.
    """

    RETRY_BLOCKS_TABLE = "retry_blocks_table"
    """warning: A record failed in ``agent`` after it had found no entry in ``table``. Because of
    ``order="time"``, the inputs that write the table wait for its retries, which may all fail.

    Action: Handle the missing entry in the agent, or remove ``order="time"``.
    """

    REPLICA_FOLLOWING = "replica_following"
    """info: The local copies of global tables are catching up with their changelogs; ``remaining``
    offsets are still to be read."""

    RECORD_PASSED_ON = "record_passed_on"
    """warning: After a rescale, a producer with stale metadata wrote a record to the former
    partition of the record's key. The worker forwards the record to the right partition. The
    record takes effect once, but possibly after later records with the same key. Other
    consumers of the topic see both the original and the forwarded copy.

    Action: Restart the producers that still use the old partition count.
    """

    WINDOW_BOUNDS_KEPT = "window_bounds_kept"
    """warning: The calendar windows in a partition of ``table`` were computed with another time
    zone database. They keep the ``stored`` boundary instead of the ``computed`` one. No record is
    lost or counted twice, and later windows follow this worker's database.

    Action: None, if all workers have the same database or are getting it."""

    CHANGELOG_CONFIG = "changelog_config"
    """warning: The retention of a changelog topic deletes records that its table still needs, and
    the worker leaves it alone: the program declares it, a global table names the topic itself, or
    the topic has lost state that no worker has recorded yet.

    Action: Remove the declared retention, or let the topic's owner set ``cleanup.policy=compact``.
    If state is lost, follow the worker's error."""

    CHANGELOG_TRUNCATED = "changelog_truncated"
    """warning: The oldest records of a changelog were deleted. The worker continues, because its
    state store has those records, or because they were deleted before any worker recorded them.

    Action: Keep the data directories, and run ``onceflow state repair``."""

    WINDOW_CLOSE_FAILED = "window_close_failed"
    """error: A window-close or timer callback raised. If ``on_error`` is ``skip``, the window or
    timer is discarded as if the callback had done nothing. Otherwise the ``error`` is typical of an
    outage, and the callback waits. If it keeps failing while other calls succeed, ``outcome`` says
    whether its window or timer was dead-lettered or skipped.

    Action: Restore the service, or fix the callback; ``exception`` has the traceback."""

    EPOCH_SIZE_LIMITED = "epoch_size_limited"
    """info: A sink or broker did not finish a commit in time. Transactions now hold at most
    ``records`` input records of ``topics``, and grow again as far as the commit duration allows.

    Action: None after an outage. Otherwise look for a slow database or a producer quota.
    """

    TOPIC_CORRECTED = "topic_corrected"
    """info: The worker gave ``topic``, which belongs to the application, the ``settings`` that it
    needs to keep its records. Kafka may have deleted records under the earlier settings."""

    DEAD_LETTER_TOO_LARGE = "dead_letter_too_large"
    """error: The dead letter of the record at ``topic``, ``partition`` and ``offset`` does not fit
    into the dead-letter topic, and the worker could not raise the limit. That partition waits; for
    a row of an outbox sink, only the dead letter waits. No data is lost.

    Action: Run the command in ``action``. Workers need no restart, unless ``error`` says so."""

    LATE_RECORD_TOO_LARGE = "late_record_too_large"
    """error: The late record at ``topic``, ``partition`` and ``offset``, or the late write of a
    callback, does not fit into the default late topic, and the worker could not raise the limit.
    That partition waits. No data is lost.

    Action: Run the command in ``action``. Workers need no restart, unless ``error`` says so."""

    TOPIC_NOT_CORRECTED = "topic_not_corrected"
    """warning: One replica of ``topic`` can acknowledge a write alone, and the worker may not
    change that.

    Action: Run the command in ``action``, or grant the ``AlterConfigs`` ACL on the topic."""

    SIZE_LIMIT_NOT_INHERITED = "size_limit_not_inherited"
    """warning: The worker could not give ``topics`` the ``max.message.bytes`` of its inputs, its
    producer or the other version's topics. They may reject records that those accept.

    Action: If records can be that large, raise the limit of these topics."""

    RESULT_TOO_LARGE = "result_too_large"
    """error: The result of a callback, a table-table join or an aggregate was too large for Kafka,
    and was not emitted. ``outcome`` says whether its data was dead-lettered or skipped.

    Action: Make the result smaller, or raise the limit that ``error`` names."""

    SENDS_UNDELIVERED = "sends_undelivered"
    """error: A process without a worker, such as a script, exits although Kafka has not
    acknowledged ``records`` of its records. They are probably lost.

    Action: Remove the cause that ``error`` names, and send the records again. To get an exception
    instead, await the result of each send: ``await (await topic.send(...))``."""

    EPOCH_ABORTED = "epoch_aborted"
    """warning: The current Kafka transaction was aborted. Nothing of it is committed, and its
    records are reprocessed.

    Action: None if it is rare. If it repeats, read ``error``, and check the brokers and the
    network. If the line has ``positions``, agents did not finish their records in time: find out
    what delays them, or raise ``record_timeout_s``."""

    AGENT_STARTS_LATE = "agent_starts_late"
    """warning: ``agents`` have not started to read within 15 s. The worker continues without
    the topics that they may open, as with ``group_by()``. ``meaning`` says whether a merge waits.

    Action: Load data before the worker starts, or at the agent's first record. Give an agent that
    waits for another one ``order="arrival"``."""

    NOTHING_SUBSCRIBED = "nothing_subscribed"
    """info: No agent of the application consumes a topic."""

    SETTING_WITHOUT_EFFECT = "setting_without_effect"
    """info: The application sets a Faust setting that has no effect in onceflow. ``reason`` says
    why."""

    PRODUCER_CLUSTER_UNKNOWN = "producer_cluster_unknown"
    """warning: Faust's ``broker_producer`` has another address than the brokers that the
    application reads from, and the cluster ids could not be compared. All records are written to
    the cluster of the input.

    Action: Set only ``broker``. To write to another cluster, use ``onceflow.sinks.Kafka``."""

    TOPIC_CREATED = "topic_created"
    """info: The worker created ``topic`` because it did not exist.

    Action: Check the name if you did not expect this, because a misspelt name creates a new
    topic."""

    TOPIC_RELEASED = "topic_released"
    """info: A rejected start had recorded ``topic`` with ``partitions`` partitions, but never used
    it. The worker accepts the changed input topic, or replaces the empty internal topic."""

    TOPIC_MISSING = "topic_missing"
    """warning or error: A topic does not exist. This is a warning if the worker is not
    allowed to create topics, and an error if creating or writing to it failed. If the line has
    ``unread``, the agents that need the missing topic are stalled. Their input topics, listed
    in ``unread``, are not consumed until the problem is fixed. A missing late topic stalls only
    the inputs that have a late record, and they resume as soon as it exists.

    Action: Create the topic, or correct its name and restart the worker.
    """

    TIMESTAMP_NEAR_RETENTION = "timestamp_near_retention"
    """warning: A record was sent to ``topic`` with a timestamp that is ``age_s`` old, more than
    half of the topic's retention (``retention_s``). Kafka counts retention from the timestamp, so
    it deletes the record early. Logged once per topic.

    Action: Raise ``retention.ms`` of the topic, or send without a timestamp and use ``time=``."""

    TIMESTAMP_REPLACED = "timestamp_replaced"
    """warning: Records were sent to ``topic`` with the current time as their timestamp.
    With their event time as the timestamp, Kafka would have deleted them early or rejected
    them. The event time is in the header ``onceflow-event-time`` instead. onceflow
    applications read this header; other consumers do not. Logged once per topic.

    Action: If other consumers need the event time as the timestamp, raise the topic's
    ``retention.ms`` and its timestamp limits.
    """

    BROKER_FEATURE_MISSING = "broker_feature_missing"
    """warning: The brokers do not support an optional feature, or deny access to it. The worker
    continues without the feature. The field ``feature`` names it, and the field ``meaning``
    explains the consequence. Each feature is reported once per start of the worker.

    Action: Follow the advice in the field ``action``. To list all missing features, run
    ``onceflow check``.
    """

    TOPIC_SETTINGS_UNKNOWN = "topic_settings_unknown"
    """warning: The worker cannot read the configuration of ``topics``, so it does not know
    their limits or their retention. If a record exceeds a limit, the worker finds out only
    when the broker rejects the record. An output record may get an old event time as its
    timestamp, and retention may then delete the record early. For internal topics, the worker
    assumes the settings that ``onceflow topology`` prints.

    Action: Grant the ``DescribeConfigs`` ACL on the topics, or verify their settings.
    """

    RULES_CHANGED = "rules_changed"
    """warning: The application last ran under the rules of the onceflow release ``release``, and
    now gets the present ones. Its state is kept. Only its first start logs this.

    Action: Follow the upgrade steps for that release."""

    KEY_SWITCH_POSTPONED = "key_switch_postponed"
    """warning: Agents and applications still get the same idempotency key for a record, as in
    0.6.0. ``waiting_for`` has the workers or the blue/green upgrade that may still need such keys.

    Action: Upgrade or stop the workers of 0.6.0, or run ``onceflow upgrade finish``."""

    POSITIONS_NOT_KEPT = "positions_not_kept"
    """warning: The offset backup cannot be written to ``topic``. If the application is stopped for
    longer than the brokers' ``offsets.retention.minutes``, its offsets cannot be recovered.

    Action: Create the topic and grant the ACLs that ``onceflow topology --resources`` lists."""

    POSITIONS_RECALLED = "positions_recalled"
    """warning: Kafka had deleted the committed offsets of some partitions, and the worker
    restored the offsets from the offset backup. ``partitions`` shows each restored offset, or
    ``null`` if the backup has no exact offset for the partition.

    Action: To continue where the application stopped, do nothing. To start from scratch, use
    ``onceflow reset``.
    """

    SENSOR_FAILED = "sensor_failed"
    """warning: A Faust sensor's hook or an OpenTelemetry call raised ``error``. ``sensor``
    names the sensor. Record processing is not affected. The event is logged at most once a
    minute per sensor; ``failures`` counts all errors so far.

    Action: Fix the sensor. Until then, its metrics or spans are incomplete.
    """

    REPLIES_INTERRUPTED = "replies_interrupted"
    """warning: Reading the topic with replies to ``ask()`` failed and is retried.

    Action: If it repeats, read ``error``, and check the brokers and the network."""

    OFFSETS_PENDING = "offsets_pending"
    """warning or error: The committed offsets of ``partitions`` cannot be read yet because an open
    transaction includes them. The level is error during a failover, where that transaction belongs
    to a dead worker. If ``partitions`` is empty, the transaction blocks the offset backup topic.
    No data is lost.

    Action: Wait for the transaction timeout. If the worker exits with code 3 instead, look for a
    hanging transaction with ``kafka-transactions.sh find-hanging``."""

    TRANSACTION_FORGOTTEN = "transaction_forgotten"
    """warning: The worker ended hanging transactions. Kafka had committed or aborted them, but
    had left them open in some partitions. The fields ``committed`` and ``aborted`` list these
    partitions. If the line has the field ``error``, an open transaction blocks a partition,
    and the worker could not examine or repair that partition.

    Action: If the line has ``error``, run ``onceflow txn end-forgotten``. The command's help
    lists the required ACLs. Otherwise no action is needed.
    """

    FETCH_STALLED = "fetch_stalled"
    """warning: A Kafka consumer stopped fetching ``partitions``, although their leader is
    available. librdkafka can do this after a broker restart. The consumer is replaced, and no data
    is lost. For input partitions, the worker rejoins the consumer group.

    Action: None, unless it repeats. Then check the log of the broker that leads the partitions.
    """

    KAFKA_UNREACHABLE = "kafka_unreachable"
    """warning: A request to Kafka failed or timed out. The work that depends on it waits.

    Action: Check the brokers, their advertised addresses and the network."""

    AUTHENTICATION_FAILED = "authentication_failed"
    """warning: A broker rejected a login, or a TLS handshake failed. The client keeps trying, and
    the work that depends on it waits. The event is logged at most every 30 s.

    Action: If it repeats, check the credentials, the certificates and the brokers' logs."""

    TOKEN_REFRESH_FAILED = "token_refresh_failed"  # noqa: S105 - the name of an event
    """warning: Fetching an OAuth token failed or timed out. The worker keeps using its last token,
    and retries. The event is logged at most every 30 s.

    Action: Check the token service, and the callback's error in ``exception``."""

    OUTCOME_UNKNOWN = "outcome_unknown"
    """warning: The response to a commit was lost. The worker replaces its producer and reads the
    commit markers to find out whether the transaction was committed, so nothing is lost or
    duplicated.

    Action: If it repeats, check the brokers and the network."""

    PRODUCER_SPENT = "producer_spent"
    """warning: A call of the transactional producer did not return in time. The worker abandons
    the call, and continues with a new producer when Kafka responds.

    Action: Check the brokers and the network."""

    INCARNATION_REPLACED = "incarnation_replaced"
    """warning: A worker with two-phase-commit sinks lost partitions without releasing them, for
    example in a broker outage. It continues in the same process as a new worker instance, which
    takes over from ``previous``.

    Action: If this repeats, look for unavailable brokers and for long pauses of the process."""

    INCARNATION_FENCED = "incarnation_fenced"
    """info: This worker fences the transactional ids of an earlier worker instance, named in
    ``incarnation``. The earlier instance can then no longer commit.
    """

    FENCED = "fenced"
    """warning: Kafka fenced the producer of this worker: another worker may own its partitions, or
    the broker has expired the producer. The worker checks what was committed, and continues with
    the partitions that the consumer group assigns to it.

    Action: Look for long pauses of the process, and for two workers with the same ``worker_id``."""

    PARTICIPANTS_OPENED = "participants_opened"
    """info: The worker has connected to the two-phase-commit sinks in ``participants``."""

    PARTICIPANT_UNAVAILABLE = "participant_unavailable"
    """warning or error: A two-phase-commit or outbox sink does not respond. The worker retries
    until it does, and no data is lost. For an outbox sink, processing continues and the rows wait
    in Kafka.

    Action: Check the sink's database, file system, catalog or Kafka cluster; ``error`` has the
    cause."""

    PREPARE_FAILED = "prepare_failed"
    """warning: A two-phase-commit sink did not prepare the rows of an epoch, so the transaction is
    aborted and its records are reprocessed. ``kind`` is ``unavailable`` (no response), ``rows``
    (the sink rejected the data of a record) or ``superseded`` (another worker has taken over, and
    this one must restart).

    Action: If it repeats, read ``error`` and check the sink."""

    PARTITIONS_HELD_BACK = "partitions_held_back"
    """error: ``partitions`` are paused because a sink does not accept their rows, or because a
    schema cannot be fetched from the Schema Registry. Other partitions continue.

    Action: Check the sink or the Schema Registry."""

    SINK_TABLE_CHANGED = "sink_table_changed"
    """warning: The table of an Iceberg ``sink`` was altered at about the time of some
    ``rejections``. The rows were checked against the earlier schema, and may fit the new one.

    Action: If they do, run ``onceflow dlq replay``. Alter a table before you produce the records
    that need the change.
    """

    BRANCH_IN_DOUBT = "branch_in_doubt"
    """error: The worker cannot commit or roll back prepared transactions in its sinks.
    ``waiting_for`` lists the epoch numbers of these transactions. A running worker cannot
    prepare further epochs until the sinks respond. If the worker is stopping, the next owner
    of the worker's partitions completes the transactions.

    Action: Make the sinks available again. Do not remove them from the application until the
    transactions are resolved.
    """

    BRANCHES_RESOLVED = "branches_resolved"
    """info: The worker committed or rolled back leftover prepared transactions in
    two-phase-commit sinks. A transaction is left over if its worker died, or if its PREPARE
    reached the sink after the transaction was aborted.
    """

    HEURISTIC_OUTCOME = "heuristic_outcome"
    """critical: A sink and Kafka disagree about a transaction: the sink lost it, or ended it
    contrary to the outcome in Kafka. The worker exits with code 4.

    Action: Do not restart the workers yet. Inspect the transaction with ``onceflow txn show``, and
    follow the guide to in-doubt transactions."""

    OUTBOX_OPENED = "outbox_opened"
    """info: The worker has opened the outbox sink ``sink``, whose rows pass through ``topic``."""

    OUTBOX_MOVED = "outbox_moved"
    """info: The progress that is stored in the target of an outbox sink was changed by someone
    else, usually the previous owner of the partition. The worker reads it again and continues from
    there."""

    OUTBOX_REDELIVERING = "outbox_redelivering"
    """warning: The database of an outbox sink has lost committed rows, as after a failover or a
    restore. It had the messages of ``partition`` before ``delivered_offset``, and now has only
    those before ``offset``. The worker delivers the missing rows again.

    Action: None for this sink. Check what other writers have lost in that database.
    """

    PROGRESS_TOPIC_CONFIG = "progress_topic_config"
    """warning: The progress ``topic`` of a Kafka sink has a ``segment.ms`` of more than a day. Its
    newest segment is never compacted, and a starting worker reads all of it before it delivers.

    Action: Set ``segment.ms=600000`` for the topic in the target cluster."""

    OUTBOX_ABANDONED = "outbox_abandoned"
    """warning: The outbox ``topic`` of a renamed or removed sink has undelivered rows.

    Action: Run the application with the sink name ``sink`` until the rows are delivered, or
    delete the topic to discard them.
    """

    ICEBERG_TABLE_CREATED = "iceberg_table_created"
    """info: This worker has created the Iceberg ``table`` of a sink with ``create_table``."""

    ICEBERG_COLUMNS_ADDED = "iceberg_columns_added"
    """info: This worker has added optional ``columns`` to the Iceberg ``table``, for new fields."""

    ICEBERG_SNAPSHOTS_MANY = "iceberg_snapshots_many"
    """warning: The Iceberg ``table`` has so many ``snapshots`` that commits become slow.

    Action: Expire old snapshots regularly, or raise the sink's ``commit_interval``.
    """

    OUTBOX_REFUSED = "outbox_refused"
    """error: The target database of an outbox sink rejected a row because of the row's data. The
    row is stored in that database's ``onceflow_refused`` table and copied to the dead-letter
    queue. All other effects of the input record are committed.

    Action: Fix the data or the target table, and replay the row with ``onceflow dlq replay``.
    """

    COORDINATOR_CONNECTED = "coordinator_connected"
    """info: The worker has reached the coordinator cluster, for the first time or after an
    outage."""

    COORDINATOR_UNREACHABLE = "coordinator_unreachable"
    """warning: The coordinator cluster does not respond. Processing and commits continue. The
    worker queues its reports, up to a limit, and sends them later.

    Action: Check the cluster with ``onceflow meta status``."""

    COORDINATOR_REFUSED = "coordinator_refused"
    """error: The coordinator cluster rejected a report of a transaction, offsets or a lease. The
    cluster's transaction log now either lacks the reported change or holds the opposite
    outcome. The outcome in Kafka remains authoritative.

    Action: Read ``reason``. If it reports a contradiction, use ``onceflow txn show`` to find
    out who decided the opposite outcome.
    """

    RECORD_FAILED = "record_failed"
    """error: Processing a record failed. ``topic``, ``partition`` and ``offset`` identify it if it
    is known, and ``stack`` has the traceback. The error policy (``on_error``) decides what happens
    next.

    Action: Fix the agent or the data, unless the error is transient."""

    RECORD_RETRIED = "record_retried"
    """info: One or more records are being retried after a failure. ``failed_alone`` is the
    number of times that the first record has already failed when it was processed alone.
    """

    RECORD_DEAD_LETTERED = "record_dead_lettered"
    """error: A record was written to the dead-letter queue.

    Action: Inspect it with ``onceflow dlq list``, fix the cause, and replay it with ``onceflow dlq
    replay``."""

    DEAD_LETTERS_NOT_COUNTED = "dead_letters_not_counted"
    """warning: The worker cannot read the dead-letter queue or the topic that lists its replayed
    records, so the metric ``onceflow_dead_letters_waiting`` is missing. Processing is not affected.

    Action: Allow the workers ``Read`` and ``Describe`` on both topics.
    """

    RECORD_SKIPPED = "record_skipped"
    """warning: A record failed and was dropped, because the error policy is ``skip``.

    Action: Read ``error``. The record is not in the dead-letter queue."""

    RECORDS_GIVEN_UP = "records_given_up"
    """error: An agent dead-lettered or skipped many records in one epoch. ``records`` says
    how many. Only the first 10 are logged individually.

    Action: Look for a common cause, such as a changed input format. Use ``onceflow agent
    pause`` to stop the agent while you fix the cause.
    """
