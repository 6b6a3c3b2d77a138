"""Constants for limits, timeouts and intervals, each with the reason for its value.

A constant belongs here if several modules share it or if it is a capacity. Other
constants are defined in the module that uses them. Limits that users may change are settings.
"""

from __future__ import annotations

ORDER_AHEAD_MS_MAX = 5_000
"""How long a timestamp in the future can delay its record in a merge or a sort."""

SORTED_MARKER_BYTES_MAX = 4_096
"""The limit for a commit marker with a sort state: Kafka's default offset.metadata.max.bytes."""

MARKER_BYTES_MAX = 256
"""Maximum size of the commit marker, the metadata that onceflow commits with an offset.

Kafka allows 4,096 bytes; 256 keeps commits small.
"""

METRIC_SERIES_MAX = 5_000
"""Maximum number of time series per Prometheus metric.

This covers five topics of 1,000 partitions, and keeps a scrape under a second. Further label
combinations share one series, labelled ``other``.
"""

HTTP_CONNECTIONS_MAX = 32
"""Maximum open connections of the status HTTP server.

At the limit, a new connection causes the oldest connection to be closed.
"""

HTTP_STATE_CONNECTIONS_MAX = 512
"""Maximum open connections of the status server when interactive queries are enabled.

The limit is high because each query client keeps a connection open.
"""

STATE_ROWS_MAX = 1_000
"""Maximum table entries in one response to an interactive query.

Such a response has about 100 KB, which the event loop encodes in a millisecond.
"""

STATE_ROWS_SCANNED_MAX = 20_000
"""Maximum table entries that an interactive query scans for one page of results.

The scan takes about 50 ms. The response contains the position at which the next page begins.
"""

STATE_WAIT_S_MAX = 30.0
"""Maximum value of an interactive query's ``wait=`` parameter.

HTTP proxies time out after about this long.
"""

STATE_RESPONSE_MARGIN_S = 5.0
"""The timeout of an interactive query is its ``wait=`` plus this margin."""

GIL_SWITCH_INTERVAL_S = 0.0005
"""The shorter GIL switch interval that is used while a query client awaits a response."""

STATE_OWNER_CHECK_S = 0.05
"""How often a waiting interactive query rechecks which worker owns its partition.

A commit wakes the query immediately.
"""

HTTP_REQUEST_S_MAX = 30.0
"""How long the status server waits for the next complete request on a connection.

It is long enough that a metrics scraper can keep its connection between requests 15 s apart.
"""

HTTP_REQUEST_LINE_BYTES_MAX = 262_144
"""Maximum length of the HTTP request line.

A query's ``after=`` may join the positions of many partitions. The headers may take as much.
"""

HTTP_HEADER_BYTES_MAX = 4_096
"""Maximum length of each HTTP header line. Health probes send no long cookies."""

HTTP_BODY_BYTES_MAX = 16_384
"""Maximum size of a request body. It is small because the status server only serves reads."""

HTTP_PORTS_TRIED_MAX = 64
"""How many higher ports the status server tries if its default port is in use.

If a host runs more workers than these ports allow, the additional workers need explicit ports.
"""

JAVA_VERSION_MIN = 17
"""Minimum Java version for a local Kafka. Kafka 4 brokers need Java 17; see
https://kafka.apache.org/43/getting-started/compatibility/
"""

WINDOW_CODES_MAX = 65_536
"""Maximum number of cached window encodings, at about 200 bytes each.

Far fewer windows are usually open, and a cache miss costs only 1 us.
"""

STORE_FLUSH_MS = 20_000
"""How long a state store's changes may stay in memory before they are flushed to disk.

A killed worker must restore its unflushed changes from the changelog. This interval limits
their number. A full memtable is flushed earlier, and holds about a second of work.

Frequent flushes make RocksDB merge more files. With an interval of 5 s, a change costs 9 us
of CPU instead of 6 us (10 million entries, 8,000 changes a second).
"""

STORE_CLOSE_S_MAX = 5.0
"""How long to wait for a state store's flush before the store is closed.

Flushing 10 MB takes a second on a slow disk. If the wait times out, the store is closed
anyway, and rocksdict flushes the remaining data one table at a time. This is harmless
unless the process is killed between two tables. Entries could then be on disk without
their changelog offset.
"""

STORE_CLOCK_SKEW_MS = 300_000
"""The tolerated clock skew when a state store's last write time lies in the future.

If the time is further ahead, the store's age is unknown, so the store is rebuilt.
"""

STORE_STALL_S_MAX = 1.0
"""How long a state store write waits for the memtables to shrink to their memory budget.

After this time, the write proceeds anyway. So memory can still grow if the disk is too slow.
But each transaction then waits a second, which limits the rate of growth.
"""

STORE_OPEN_FILES_MIN = 64
"""Each state store may keep at least this many RocksDB (SST) files open.

This applies even if the process has a low file descriptor limit. With too few open files, nearly
every lookup has to open one. A store of 0.9 GB had 84 files.
"""

STORE_OPEN_FILES_MAX = 4_096
"""Maximum number of open SST files per store. Each costs a few kilobytes."""

OTHER_FILES = 256
"""File descriptors reserved for connections, log files and libraries rather than stores."""

STORE_MEMORY_BYTES_MIN = 16 * 1024 * 1024
"""Minimum memory budget of all state stores together.

With less memory, every write causes a flush and every read misses the cache.
"""

RESTORE_CHUNK_BYTES = 1_000_000
"""Maximum bytes per RocksDB write while a state store is restored.

A write holds the GIL, and so blocks the event loop: about 8 ms for 10,000 records of 60 bytes.
"""

RESTORE_CHUNK_RECORDS = 10_000
"""Maximum records per write while restoring a store; see RESTORE_CHUNK_BYTES."""

PENDING_RETRY_S = 2.0
"""Delay before retrying a read of committed offsets that an open transaction blocked.

A worker makes this read when it takes over a partition.
"""

CUTOVER_S_MAX = 30.0
"""Timeout for the cutover of a blue/green upgrade, during which no version is active.

After the timeout, the old application version resumes.
"""

FAILED_READS_MAX = 120
"""Maximum consecutive Kafka reads that may fail with an unspecific broker error.

That many failures take about a minute. The worker then stops, so that operators notice.
"""

REFUSED_BACKOFF_S = 1.0
"""How long a worker waits after the broker has rejected its offset commit.

A rejection means that the worker's group membership is outdated. The next heartbeat
updates the membership. Until then, the broker would reject a new commit too.
"""

RETRY_AFTER_S_MAX = 60.0
"""The longest delay that a service can impose on a retry with the header ``Retry-After``."""

RUN_RECORDS_MAX = 2_000
"""Maximum records in a `RecordRun`, a batch of consecutive records of one partition.

One Faust message object serves the whole batch. Larger batches are no faster, and a commit must
wait for the end of the current batch.
"""

POLL_RECORDS_MAX = 4_000
"""Maximum records requested from librdkafka per poll: twice ``RUN_RECORDS_MAX``.

Converting them to columns holds the GIL for about 2 ms. The cost per record is constant for polls
of 2,000 to 16,000 records.
"""

FLIGHT_RECORDS_MAX = 100_000
"""Maximum records that have been passed to the event loop but are not processed yet.

At full speed, they are a quarter of a second of work.
"""

FLIGHT_BYTES_MAX = 64 * 1024 * 1024
"""Maximum bytes of keys and values that are fetched but not yet processed.

It limits memory use if records are large.
"""

HOLD_S = 5.0
"""How long the poll thread waits for slow agents to catch up before it pauses partitions.

Pausing is expensive, because librdkafka discards the records that it has prefetched. In
5 s, an agent that processes 10,000 records a second clears half of the maximum backlog
(`FLIGHT_RECORDS_MAX`).
"""

SEEK_RETRIES_MAX = 3
"""Maximum retries when a partition cannot be read from the expected offset."""

CLOSE_S_MAX = 30.0
"""Timeout for leaving the consumer group, including the revocation."""

SLOW_END_TXN_S = 1.0
"""A producer is not reused if its commit or abort took longer than this.

During a slow call, librdkafka may have sent the EndTxn request twice. The duplicate could arrive
late and end the producer's next transaction halfway (librdkafka #5423).
"""

BATCH_BYTES = 1_000_000
"""Maximum size of a producer batch, unless a topic has a lower size limit.

It is slightly below Kafka's default limit for topics.
"""

WATCHED_EPOCHS = 16
"""After Kafka rejects a record, the worker tracks every send for this many commits.

Sends are normally not tracked, so the worker cannot determine which input record caused the
rejection. It aborts the transaction and reprocesses the input. Within a few commits,
Kafka rejects the same send again, and this time the worker can find the input record.
"""

FLUSH_STEP_S = 0.2
"""How often a flush checks whether the transaction has failed. After an error the producer stops
sending, so the flush would never finish.
"""

JOIN_CHECK_AFTER_S = 5.0
"""How long a worker waits for partitions before it checks that a broker is reachable."""

JOIN_CHECK_TIMEOUT_S = 2.0
"""Timeout for checking that a broker is reachable. That normally takes milliseconds."""

SET_UP_S_MAX = 15.0
"""How long a worker waits for its agents to open their further topics.

The wait must end, because such an agent may itself wait for something that the worker holds back.
"""

START_S_MAX = 90.0
"""Timeout of each request at startup. It lets a worker survive brokers that stall for a minute."""

ADMIN_S_MAX = 30.0
"""Timeout of one administrative request, retries included."""

ADMIN_ATTEMPT_S = 6.0
"""Time after which an admin request is retried with a new client.

librdkafka 2.16 can wait forever for a restarted broker (librdkafka #5301, #5511). The time is long
enough for a leader election.
"""

ADMIN_RETRY_S = 0.1
"""Delay before retrying a request for a topic that the broker does not know yet."""

ADMIN_THREADS = 16
"""Number of threads for blocking admin calls. They mostly wait and use little CPU."""

PENDING_SENDS_MAX = 100_000
"""Maximum number of uncommitted sends from code that runs outside of agents.

At about 1 kB each, these records take 100 MB. A larger backlog means that commits are stalled.
"""

WATCHED_KEYS_MAX = 10_000
"""Maximum keys per table that are tracked to detect writes from several partitions.

They take about 1 MB. A frequently written key that was forgotten is soon tracked again.
"""

TIMESTAMP_AHEAD_MAX_MS = 59 * 60 * 1000
"""The default limit on how far in the future a sent record's timestamp may be: 59 minutes.

Kafka's default limit is one hour (``message.timestamp.after.max.ms``). The remaining minute allows
for clock skew.
"""

RESTART_BACKOFF_S = 0.5
"""The base delay before the supervisor restarts a worker that keeps exiting.

It doubles with each restart within ``RESTART_WINDOW_S``.
"""

RESTART_BACKOFF_S_MAX = 16.0
"""Maximum restart delay, so that a worker returns soon after the cause is fixed."""

RESTARTS_MAX = 6
"""How many times the supervisor may restart one worker within ``RESTART_WINDOW_S``.

A crash loop reaches this limit in half a minute. Occasional kills never do.
"""

RESTART_WINDOW_S = 60.0
"""Time after which a restart no longer counts toward RESTARTS_MAX."""

WORKER_PROCESSES_MAX = 256
"""Maximum worker processes per supervisor. A larger number is most likely a typo."""

EVENT_TIME_MS_MAX = 1 << 53
"""Maximum absolute event time, about 285,000 years. No real timestamp is larger, and adding a
window size cannot overflow 64 bits.
"""

UNFOLDED_RECORDS_MAX = 65_536
"""Maximum records per partition that a columnar aggregation buffers before aggregating.

Each aggregation call costs 0.4 ms, so a large buffer saves time. But each buffered record takes
about 32 bytes plus its key, or 150 bytes in small batches.
"""

FEW_RECORDS_MAX = 400
"""Up to this many records, a columnar aggregation uses plain Python instead of Arrow.

The limit applies per partition and transaction. A record in several windows counts once per window.
One Arrow call costs 0.4 ms; in that time, Python handles 400 records with distinct keys.
"""

CACHED_WINDOW_ROWS_MAX = 250_000
"""Maximum committed windows that a columnar aggregate caches: 50 MB at 200 bytes each."""

FLUSH_S_MAX = 20.0
"""Timeout for flushing a transaction's records to Kafka.

It is below the transaction timeout of 30 s.
"""

SEND_OFFSETS_S_MAX = 15.0
"""Timeout for ``send_offsets_to_transaction``.

After the timeout, the call and its producer are abandoned, and the transaction's input is
reprocessed. When the group coordinator dies, librdkafka usually finds the new coordinator in 5 to 6
s. But it can also wait forever for a broker event (librdkafka #5456).
"""

COMMIT_S_MAX = 10.0
"""Timeout for committing or aborting a Kafka transaction.

After a timeout, the outcome is unknown. It must be read from the metadata of the committed offsets
(the commit marker).

Even without a timeout, the producer is discarded if the call takes longer than ``SLOW_END_TXN_S``.
"""

FENCE_S_MAX = 15.0
"""Timeout of ``init_transactions``, which fences earlier producers.

On a new cluster, the call also creates Kafka's transaction log topic, which takes 1.5 s.
"""

TAKEOVER_RETRY_S = 0.5
"""Delay between retries while brokers do not respond during a takeover."""

RETRY_BACKOFF_S_MAX = 5.0
"""The maximum delay before a failing record is retried.

The delay grows with each retry, and the record's partition is paused during the delay. If
the user configures a longer backoff, that backoff is the maximum instead.
"""

DEAD_LETTER_HEADER_BYTES_MAX = 8_000
"""The maximum size of the traceback in a dead letter's header.

A longer traceback loses its beginning, because the error message is at the end.
"""

WORKER_PARTITIONS_MAX = 1_200
"""How many input and changelog partitions a worker can carry under live traffic. This is advice.

Each costs requests, and librdkafka visits all partitions for each request. Output partitions are
not counted, because more workers do not divide them. See 'onceflow docs speed'.
"""

CLOSING_S_MAX = 0.25
"""Time budget per transaction for ``on_window_close`` callbacks.

No record is processed during these callbacks. Later transactions close the remaining windows.
"""

CLOSING_SHARE = 0.2
"""The fraction of ``CLOSING_S_MAX`` that is spent on closing windows while input is waiting.

This lower limit applies only after a transaction has closed as many windows as it changed. Until
then, the transaction may use the whole of ``CLOSING_S_MAX``. Otherwise agents could open windows
faster than the worker closes them.
"""

CLOSING_TIMES_BOUNDED = 16
"""The factor by which ``--until-end`` multiplies the time budget for closing windows.

The normal budget, ``CLOSING_S_MAX`` per transaction, is short so that new records are not
delayed. A run with ``--until-end`` has no new records to delay. A larger budget lets it
close the windows in fewer transactions, each of which can take seconds on a busy machine.
"""

EXPIRED_ROWS_PER_EPOCH = 2_000
"""The maximum number of expired windows that one transaction deletes per partition.

Deleting that many takes about 4 ms. At the default commit interval, the limit allows 20,000
deletions a second. An application cannot create windows that fast for long. If commits are slow,
`engine.punctuation.window_closing` raises the limit.
"""

OFFSETS_S_MAX = 5.0
"""Timeout for reading committed offsets.

A read that takes longer is assumed to be blocked by an open transaction.
"""

REPLICA_POLL_S = 0.2
"""Poll timeout of the GlobalTable reader. Stopping the reader takes up to this long."""

REPLICA_ROWS_CACHED_MAX = 50_000
"""Maximum entries of a GlobalTable that a worker caches in memory: about 10 MB.

The entries stay cached until the worker's copy of the table changes.
"""

STORE_HEARTBEAT_S = 3_600.0
"""How often an idle state store writes a timestamp, to avoid a needless rebuild.

A store is rebuilt if its last write is older than half of the changelog's ``delete.retention.ms``:
12 hours by default.
"""

CAREFUL_RECORDS_MAX = 1_024
"""Maximum records per transaction while a worker searches for a poison pill.

A poison pill is a record that crashes the worker. The search starts with small transactions, and
multiplies their size by `CAREFUL_GROWTH` after each commit. It ends when the size exceeds this
limit. Isolating a poison pill takes about 20 crashes.
"""

CAREFUL_GROWTH = 4
"""Growth factor of the transaction size while a worker searches for a poison pill.

A larger factor would need more restarts. A smaller factor would delay the return to full speed.
"""

REPLY_TOPICS_KEPT = 1_000
"""Maximum reply topics that a worker caches.

Each process that calls Faust's ``ask()`` has a separate reply topic.
"""

TOPICS_CHECK_INTERVAL_S = 10.0
"""How often a worker checks that its topics have not changed since it started.

Each check costs several Kafka requests.
"""

OUTAGE_AT_STOP_S = 4.0
"""A stopping worker skips its clean shutdown if Kafka has not responded for this long.

The next owner of its partitions then fences the worker, as after a crash.
"""

STOP_IN_OUTAGE_S = 1.0
"""Timeout of each shutdown step, such as closing the sinks, during a Kafka outage."""

TRIM_INTERVAL_S = 30.0
"""How often consumed records are deleted from repartition and outbox topics."""

RESTORE_POLL_RECORDS = 10_000
"""Records fetched per poll while restoring. It equals RESTORE_CHUNK_RECORDS."""

RESTORE_POLL_S = 0.1
"""Poll timeout while restoring a state store. Cancelling a restore takes up to this long."""

PIECE_RECORDS_FIRST = 128
"""Initial chunk size in records, for a partition that several agents read.

The agents get the records in chunks, so that they stay in step.
"""

PIECE_RECORDS_MAX = 2_048
"""The maximum chunk size in records, for a partition that several agents read.

The agents get the records in chunks, so that they stay in step. Chunks of this size are
large enough not to slow fast agents.
"""

GID_BYTES_MAX = 63
"""Maximum length of the id of a prepared (two-phase) database transaction.

The value satisfies two limits: MySQL allows 64 bytes for a transaction id, and PostgreSQL allows 63
bytes for a session name. Sources: https://dev.mysql.com/doc/refman/8.4/en/xa-statements.html,
https://www.postgresql.org/docs/current/runtime-config-logging.html#GUC-APPLICATION-NAME
"""

PREPARE_S_MAX = 8.0
"""Timeout for writing and preparing one sink transaction, including lock waits.

Preparing, sending the offsets and committing must fit into Kafka's transaction timeout of 30 s.
"""

FINISH_S_MAX = 10.0
"""Timeout of one attempt to commit, roll back or list prepared sink transactions. Retries are
harmless, so the value only determines how soon a dead server is noticed.
"""

PARTICIPANT_RETRY_S = 0.1
"""Initial delay before retrying an unresponsive two-phase sink. It doubles each time."""

PARTICIPANT_RETRY_S_MAX = 5.0
"""Maximum delay before retrying a two-phase sink, so that its prepared transactions are finished
soon after the database is back.
"""

PARTICIPANTS_MAX = 8
"""Maximum two-phase sinks per application. Their list must fit into the offset metadata."""

PARTICIPANT_STOP_S = 5.0
"""Timeout for closing a two-phase sink when the worker exits.

The sink's prepared transactions are not lost if the timeout expires.
"""

PARTICIPANT_ROWS_BYTES_MAX = 256 * 1024 * 1024
"""Maximum size of the encoded rows that one transaction may write to one sink.

This is four times the default ``commit_bytes``. The rows stay in memory until the transaction
commits or aborts, and a database needs a few seconds to write them.
"""

FILES_MOVES_MAX = 100
"""How many times a files sink tries to access a file that another process may be moving.

The file holds a prepared transaction. The sink itself moves such a file only twice, so more
failed attempts mean that another program is interfering.
"""

FILES_DIRECTORY_BYTES_MAX = 200
"""Maximum bytes of a directory name derived from a column value. File systems allow 255."""

FILES_ROLL_CHECK_S = 1.0
"""How often a files sink checks whether an output file is due to be rolled.

A file is therefore rolled at most this late. Each check lists one directory.
"""

FILES_ADOPT_S = 10.0
"""How long a files sink waits before it takes over another worker's unfinished output.

The output must be overdue, and must stay unchanged during the wait. The takeover is safe even if
the other worker is still running: only its work on that file is wasted.
"""

AWAIT_BRANCHES_S_MAX = 5.0
"""How long a commit waits for an earlier prepared sink transaction to finish.

After this time, the open Kafka transaction is aborted and its input is reprocessed. The wait
must be well below Kafka's transaction timeout, which is 30 s with the default settings.
"""

PARTICIPANT_LOCK_S_MAX = 3.0
"""How long a two-phase sink waits for a database lock.

Another worker's transaction normally releases its locks much sooner. A stuck lock must not use up
the whole prepare timeout.
"""

PARTICIPANT_CALL_RETRY_S = 0.02
"""Initial delay between attempts within one call to a two-phase sink. It doubles with each attempt
until the call times out.
"""

CONNECT_S_MAX = 5
"""Timeout for connecting to each host of a two-phase sink. libpq needs whole seconds."""

SINK_OPEN_S_MAX = 20.0
"""Timeout for checking a two-phase sink at startup: a few queries, and creating tables."""

COLUMNAR_ROWS_MIN = 64
"""A sink converts a yielded batch of rows to columns if it has at least this many rows.

The conversion costs 0.1 ms and saves 3 us per written row.
"""

ROW_SHAPES_MAX = 4_096
"""Maximum number of row shapes (column names and value types) that a sink caches.

Each shape takes about 1 kB, and a typical stream has only a few. Shapes beyond the limit are
recomputed.
"""

COORDINATOR_BACKLOG_MAX = 10_000
"""Maximum status changes that a worker queues for reporting to the coordinator cluster.

The queue then holds about 15 minutes of two-phase commits, in about 5 MB. Beyond the limit, the
least important changes are dropped.
"""

COORDINATOR_REPORT_CHANGES_MAX = 64
"""Maximum transaction status changes in one report from a worker to the coordinator cluster."""

COORDINATOR_LEASE_MS = 15_000
"""How long the coordinator cluster considers a worker alive after it renews its lease.

The worker renews the lease three times in this period.
"""

COORDINATOR_STOP_S = 2.0
"""How long a stopping worker tries to send its last reports to the coordinator cluster.

If they do not arrive, the coordinator still notices the stop when the worker's lease expires.
"""

MYSQL_RESPONSE_S_MAX = 5.0
"""The timeout for one MySQL response, after which the server counts as unreachable.

A healthy server should respond sooner, because a statement has at most
``MYSQL_STATEMENT_BYTES_MAX`` bytes, and a lock wait lasts at most 3 s.
"""

MYSQL_DELETIONS_MAX = 200
"""Maximum keys per DELETE statement, because longer statements are slower per key.

MariaDB takes 20 µs per key for 200 keys, and 150 µs for 2,000. Beyond 16,000 values, it scans the
whole table.
"""

MYSQL_STATEMENT_BYTES_MAX = 1_000_000
"""Maximum length of a multi-row INSERT: about 10,000 rows, which take 0.1 s.

Longer statements gain nothing, and ``max_allowed_packet`` is 16 MiB by default.
"""

COORDINATOR_HOST_STOP_S = 5.0
"""Timeout for stopping a coordinator node that the worker supervisor runs.

The node needs only milliseconds to finish its pending writes.
"""

OUTBOX_MESSAGE_BYTES_MAX = 256 * 1024
"""Approximate size at which an outbox sink's rows are split into several Kafka messages.

It is a quarter of the brokers' default limit. It also limits the size of a polled batch.
"""

OUTBOX_POLL_RECORDS = 2_000
"""Maximum messages per poll when an outbox topic is applied to a database.

A database transaction has at most the messages of one poll. That takes SQLite about 20 ms, so
other writers of the file are not blocked for long.
"""

OUTBOX_POLL_S = 0.2
"""Poll timeout of the consumer that applies an outbox topic to a database.

The consumer may take up to this long to notice a new partition.
"""

OUTBOX_UNTOLD_MAX = 100
"""How many rejected outbox messages may be on their way to the dead-letter queue at once.

An outbox message is a Kafka record with rows for a sink, and has up to 256 KiB. If the
sink's database rejects the rows, the message is copied to the dead-letter queue.
"""

PAGE_PARTITIONS_MAX = 50
"""Maximum partitions on the status page, which lists those with the highest lag. The page then has
about 100 kB, and is fetched every two seconds.
"""

PAGE_ROWS_MAX = 20
"""Maximum rows per list on the status page, except for the list of partitions."""

PAGE_EPOCHS_KEPT = 20
"""Number of recent transactions (epochs) that the status page shows.

They cover two seconds at the default commit interval.
"""

PAGE_NODES_MAX = 60
"""Maximum nodes in the topology diagram. A larger diagram would be unreadable."""

PAGE_TEXT_CHARS_MAX = 300
"""Maximum length of a text on the status page, such as an error: about three lines."""

PAGE_STALE_S = 5.0
"""Age at which the status page's data counts as stale.

The data is collected only when the page is requested.
"""

CLUSTER_POLL_TIMEOUT_S = 2.0
"""Timeout for fetching the state of one coordinator node."""

HTTP_TOKEN_CHARS_MIN = 16
"""Minimum length of a status server token. 16 random hexadecimal digits are 64 bits."""

HOLD_S_MAX = 30.0
"""The longest pause of a worker for a savepoint. It is far below the shortest stall timeout."""

LOG_IDLE_TIMEOUT_S = 90.0
"""How long a CLI command waits for the next record when it reads a topic to its end.

The wait must outlast the open transaction of a killed command. That transaction blocks
read_committed consumers for its timeout of 60 s, plus up to 10 s until the broker aborts it.
"""

STATE_ROWS_HELD_MAX = 2_000_000
"""Maximum entries per partition that a command holds in memory while it reads a changelog. Each
takes about 500 bytes.
"""

CHECKED_DEAD_LETTERS_MAX = 10_000
"""How many dead letters `onceflow check` reads from the end of each partition.

This many dead letters amount to about 50 MB, including their tracebacks. Reading them
takes a second.
"""

REPLAY_DEAD_LETTERS_MAX = 500
"""Maximum dead-letter records that ``onceflow dlq replay`` sends per transaction.

Such a transaction takes milliseconds and is cheap to retry.
"""

REPLAY_BYTES_MAX = 8_000_000
"""The size at which ``onceflow dlq replay`` stops adding records to a transaction."""

TRANSACTION_ROWS_MAX = 100_000
"""Maximum table rows that a command writes or deletes in one transaction.

A transaction of this size takes less than a second.
"""

RESCALE_SAMPLE_RECORDS = 1_000
"""The number of recent records per partition whose partitioning is checked for a rescale.

Suppose that a topic has two partitions, and that 1 % of its records were written with a
different partitioner. A sample of this size detects that with a probability of 99 %.
"""

RESCALE_PIECE_RECORDS = 200_000
"""Maximum changelog records that a rescale moves per transaction: about a second of work."""

RESCALE_PIECE_BYTES = 50_000_000
"""The size at which a rescale stops adding changelog records to a transaction.

In Python, these records take about three times this much memory.
"""

YOUNG_OBJECTS_MAX = 100_000
"""The number of allocations after which Python's garbage collector scans new objects.

Such a young-generation collection takes a few milliseconds.
"""

STARTING_OBJECTS_MAX = 500_000
"""Number of allocations that trigger a garbage collection during startup.

It replaces ``YOUNG_OBJECTS_MAX``, because startup creates 300,000 objects and hardly any garbage.
With Python's default of 700, garbage collection takes a tenth of the startup time.
"""

AVRO_EMPTY_VALUES_MAX = 10_000
"""The base limit on items that take no bytes (nulls and empty records) in one Avro value.

The limit grows by `VALUES_PER_BYTE_MAX` per encoded byte. Without a limit, a few bytes could
declare billions of items. Decoding takes a millisecond per thousand items.
"""

TABLE_VALUE_DEPTH = 100
"""The levels of nesting that a table value can always have.

The codecs take up to four of Python's 1,000 stack frames per level, and the rest is left to their
callers. A deeper value is rejected only if the stack runs out, because counting costs time.
"""

AVRO_DEFAULTS_MAX = 10_000
"""Maximum number of values that the defaults of one Avro record may expand to.

Defaults can be nested, so the number can double with each level of a schema. At the limit,
encoding the values takes milliseconds.
"""

AVRO_DECIMAL_BYTES_MAX = 4_096
"""Maximum size of an Avro decimal, which is enough for 9,800 digits.

Converting such a decimal takes 5 ms, and the time grows with the square of the size.
"""

JSON_SCHEMA_STEPS_PER_BYTE_MAX = 100
"""Maximum ``$ref`` references that JSON Schema validation follows per byte of input.

Each reference costs about 10 us. A field of ten bytes normally needs a few references. It can need
a thousand if the schema allows hundreds of types for the field.
"""

VALUES_PER_BYTE_MAX = 8
"""Maximum Protobuf fields or Avro nulls that decoding may create per byte of input.

Absent fields and nulls take no bytes when encoded, but 50 bytes of memory each when decoded. For
comparison, a message that sets 20 of its 200 fields decodes to about two fields per byte.
"""
