"""Limits, timeouts and intervals that are shared or determine resource use, each with its reason.

Other constants are defined in the module that uses them. Limits that users may change are settings.
"""

from __future__ import annotations

MARKER_BYTES_MAX = 256
"""Maximum size of a commit marker, which is stored as offset metadata. Kafka allows 4,096 bytes;
256 keeps commits small.
"""

METRIC_SERIES_MAX = 5_000
"""Maximum number of series per metric: enough for five topics of 1,000 partitions, while a scrape
stays under a second.

Further measurements are counted, and go into one series with the label value ``other``.
"""

GATE_WINDOW_S = 10.0
"""Period over which the pauses for commits are measured: 100 default commit intervals."""

HTTP_CONNECTIONS_MAX = 32
"""Open connections of the status server. At the limit, the oldest is closed for a new one."""

HTTP_STATE_CONNECTIONS_MAX = 512
"""Connection limit if interactive queries are enabled: each client keeps a connection open."""

STATE_ROWS_MAX = 1_000
"""Entries per query response: about 100 KB, which the event loop encodes in a millisecond."""

STATE_ROWS_SCANNED_MAX = 20_000
"""Entries scanned for one page (about 50 ms). The response says where to continue."""

STATE_TIME_SLICE_S = 0.001
"""How long an interactive query reads entries before it yields to the event loop."""

STATE_WAIT_S_MAX = 30.0
"""Maximum ``wait=`` of a query. Proxies time out at about this point."""

STATE_RESPONSE_MARGIN_S = 5.0
"""The timeout of an interactive query is its ``wait=`` plus this margin."""

STATE_BATCH_LINGER_S = 0.005
"""How long queries of several clients are collected, to be served as one batch."""

GIL_SWITCH_INTERVAL_S = 0.0005
"""The shortened GIL switch interval that applies while a client waits for a response."""

STATE_MARKERS_EVERY_S = 0.01
"""Interval between the reads of committed offsets that strongly consistent queries need. One such
read costs as much as several queries.
"""

STATE_OWNER_CHECK_S = 0.05
"""How often a waiting query rechecks its partition's owner. A commit wakes it immediately."""

HTTP_REQUEST_S_MAX = 30.0
"""Timeout for receiving a complete HTTP request. It is long enough for a scraper with an interval
of 15 s to keep its connection.
"""

HTTP_LINE_BYTES_MAX = 4_096
"""Maximum length of the HTTP request line and of each header. The paths are short, and probes send
no long cookies.
"""

HTTP_BODY_BYTES_MAX = 16_384
"""Maximum size of a request body. It is small because the status server only serves reads."""

HTTP_PORTS_TRIED_MAX = 64
"""Consecutive ports to try from the default. Further workers on a host need explicit ports."""

HTTP_START_S_MAX = 10.0
"""Timeout for starting and stopping the status server; both take milliseconds."""

JAVA_VERSION_MIN = 17
"""Minimum Java version for a local Kafka. Kafka 4 brokers need Java 17; see
https://kafka.apache.org/43/getting-started/compatibility/
"""

MAVEN_S = 900
"""Timeout for downloading Kafka (44 MB) with Maven. A slow network needs minutes."""

KAFKA_READY_S = 180.0
"""Startup timeout of a local Kafka. It usually takes 3 s, but took 90 s under heavy load."""

KAFKA_STOP_S = 15.0
"""Time that local Kafka brokers get to shut down gracefully before they are killed. A kill loses
nothing, because they recover their logs at the next start.
"""

WINDOW_CODES_MAX = 65_536
"""Window ranges whose encoded and decoded forms are cached, about 200 bytes each. Far fewer windows
are usually open; a cache miss only costs 1 us of encoding.
"""

STORE_FLUSH_MS = 20_000
"""How long a store's changes may stay in memory before they are flushed to disk. This limits how
much a killed worker must restore. The memtable size also limits that, to a second's work. Flushing
more often creates small files that must be merged with large files. At 5 s, a change costs 9 us of
CPU time instead of 6 (10 million entries, 8,000 changes a second).
"""

STORE_CLOSE_S_MAX = 5.0
"""Timeout of a store's final flush, which writes about 10 MB in a second on a slow disk. After the
timeout, rocksdict flushes the tables one by one, which matters only if the process is killed in
between.
"""

STORE_CLOCK_SKEW_MS = 300_000
"""How far in the future a store's last-write timestamp may be. A later timestamp means that a clock
was wrong. The store's age is then unknown, so the store is rebuilt.
"""

STORE_STALL_S_MAX = 1.0
"""How long a write waits for the memtables to shrink below their share of the memory budget. With a
slower disk, memory grows by one epoch's changes per second, which an operator can see.
"""

STORE_OPEN_FILES_MIN = 64
"""Minimum number of open SST files per store, regardless of the process limit. A store of 0.9 GB
had 84 files. A store that exceeds its allowance opens a file on nearly every lookup.
"""

STORE_OPEN_FILES_MAX = 4_096
"""Maximum number of open SST files per store. Each costs a few kilobytes."""

OTHER_FILES = 256
"""File descriptors reserved for connections, log files and libraries rather than stores."""

STORE_MEMORY_BYTES_MIN = 16 * 1024 * 1024
"""Minimum memory budget of all stores. Below it every write flushes and every read misses."""

RESTORE_CHUNK_BYTES = 1_000_000
"""Maximum bytes per write while restoring a store. RocksDB's write holds the GIL, so this limits
how long the event loop is blocked: 10,000 records of 60 bytes take some 8 ms.
"""

RESTORE_CHUNK_RECORDS = 10_000
"""Maximum records per write while restoring a store; see RESTORE_CHUNK_BYTES."""

PENDING_RETRY_S = 2.0
"""Delay before a new owner rereads committed offsets that an open transaction blocks."""

HANGING_TXN_CHECK_S = 5.0
"""The worker looks for a hanging transaction after a read was blocked this long."""

HANGING_TXN_RECHECK_S = 30.0
"""Interval between further checks for hanging transactions."""

CUTOVER_S_MAX = 30.0
"""How long neither version may be active during a cutover. After that, the old version resumes."""

FAILED_READS_MAX = 120
"""Consecutive reads that may fail with an unspecific broker error (about a minute). Then the worker
stops, so that operators notice.
"""

REFUSED_BACKOFF_S = 1.0
"""Backoff after the broker rejected offsets. The group membership is stale and is only updated by a
heartbeat, so work that starts earlier would be aborted again.
"""

RUN_RECORDS_MAX = 2_000
"""Maximum records per run (consecutive records of one partition). A run shares the cost of one
Faust message. Longer runs are no faster, and a commit must wait for the end of a run.
"""

POLL_RECORDS_MAX = 4_000
"""Records requested from librdkafka per poll: two full runs. Building their columns holds the GIL
for about 2 ms. The cost per record is the same from 2,000 to 16,000.
"""

POLL_LINGER_S = 0.002
"""How long a poll collects more records after the first. It trades 2 ms of latency for fewer
wake-ups of the event loop at moderate rates. A full poll returns immediately.
"""

POLL_IDLE_S = 0.05
"""Poll timeout, and so the longest that a command to the poll thread may be delayed."""

FLIGHT_RECORDS_MAX = 100_000
"""Maximum records in flight (passed to the event loop but not yet processed): a quarter of a second
of work at full speed.
"""

FLIGHT_BYTES_MAX = 64 * 1024 * 1024
"""Maximum bytes of keys and values in flight. It limits memory if records are large."""

HOLD_S = 5.0
"""How long the poll thread waits under backpressure before it pauses the partitions. Pausing
discards librdkafka's prefetched records (up to the in-flight limit), which must be fetched again.
In this time an agent at 40,000 records a second processes half of the in-flight records.
"""

HOLD_OTHERS_S = 0.5
"""How long the poll thread waits under backpressure if some partitions starve the others. This
replaces ``HOLD_S``. The starved partitions are then polled up to 50 % above the in-flight limit.
With this value, an agent at 200,000 records a second loses no throughput.
"""

HOLD_POLL_INTERVAL_S = 0.1
"""How often the poll thread polls one record under backpressure, to serve rebalances. A revocation
waits this long. During ``HOLD_S`` this adds fifty records above the limit.
"""

REVOKE_S_MAX = 10.0
"""Hard timeout for handling a revocation; the engine's own timeout is 5 s. After it, the partitions
are dropped without a release, and the broker rejects any later commit.
"""

LOST_S_MAX = 1.0
"""Timeout for handling lost partitions. It is short because nothing can be committed anymore."""

FETCH_WAKE_S = 0.5
"""Timeout for waking librdkafka's fetcher threads after a resume, which takes a millisecond.
Otherwise they wake up on their own after a second.
"""

SEEK_S_MAX = 10.0
"""Timeout for a seek: a partition assigned a moment ago cannot be seeked until its fetcher runs."""

SEEK_RETRIES_MAX = 3
"""Maximum retries when a partition cannot be read from the expected offset."""

CLOSE_S_MAX = 30.0
"""Timeout for leaving the consumer group, including the revocation."""

SLOW_END_TXN_S = 1.0
"""Duration after which a commit or abort makes its producer unusable. librdkafka may have sent
EndTxn twice. A late duplicate would end the next transaction halfway (librdkafka #5423).
"""

ABORT_FLUSH_S = 2.0
"""How long an abort keeps sending queued records. This normally takes milliseconds; with a slower
broker it is better to wait in the abort call itself.
"""

BATCH_BYTES = 1_000_000
"""Maximum producer batch size, if the topics allow it: slightly below their default limit."""

WATCHED_EPOCHS = 16
"""For how many commits the worker tracks each send's delivery after a broker rejected a record.
Tracking identifies that record, which is sent again within the first few of these commits.
"""

ABORT_STEP_S = 1.0
"""An abort stops sending queued records if none is delivered within this time."""

FLUSH_STEP_S = 0.2
"""How often a flush checks whether the transaction has failed. After an error the producer stops
sending, so the flush would never finish.
"""

JOIN_CHECK_AFTER_S = 5.0
"""Time without partitions after which the worker checks that the consumer can reach a broker."""

JOIN_CHECK_TIMEOUT_S = 2.0
"""Timeout for checking that a broker is reachable. That normally takes milliseconds."""

START_S_MAX = 90.0
"""Timeout of each request at startup. It lets a worker survive brokers that stall for a minute."""

ADMIN_S_MAX = 30.0
"""Timeout of one administrative request, retries included."""

ADMIN_ATTEMPT_S = 6.0
"""Time after which an unresponsive admin client is replaced. librdkafka 2.16 can wait forever for a
restarted broker (its issues 5301 and 5511); elections take less than this. The request is retried
with new clients until its own timeout.
"""

ADMIN_LATE_S = 1.0
"""Extra time to wait after an admin request's timeout, so that librdkafka can report the timeout
first. No client is then replaced while it has a request in flight.
"""

ADMIN_RETRY_S = 0.1
"""Delay before retrying a request for a topic that the broker does not know yet."""

ADMIN_THREADS = 16
"""Number of threads for blocking admin calls. They mostly wait and use little CPU."""

PENDING_SENDS_MAX = 100_000
"""Sends from outside agents that may wait for a commit: 100 MB at about 1 kB each. More means that
commits are stalled.
"""

WATCHED_KEYS_MAX = 10_000
"""Number of keys per table for which a worker remembers the writing partition (about 1 MB), to
detect keys that several partitions write. Frequently written keys are soon tracked again.
"""

TIMESTAMP_AHEAD_MAX_MS = 59 * 60 * 1000
"""How far a record's timestamp may be ahead of the wall clock. Kafka's default limit is one hour
(``message.timestamp.after.max.ms``), which leaves a minute for clock skew.
"""

RESTART_BACKOFF_S = 0.5
"""Initial delay before restarting a worker that exited soon after its previous restart. It doubles
with each restart in the window, including the first.
"""

RESTART_STEADY_S = 10.0
"""If a worker's previous exit was at least this long ago, it is restarted without a delay."""

RESTART_BACKOFF_S_MAX = 16.0
"""Maximum restart delay, so that a worker returns soon after the cause is fixed."""

RESTARTS_MAX = 6
"""Restarts of one worker within the window before the supervisor stops retrying. With the delays
above, a crash loop reaches this limit in half a minute, and occasional kills never do.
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
"""Maximum records per partition that a columnar aggregate buffers before it folds them. Folding
costs 0.4 ms per call, so fewer calls are cheaper, but each buffered record takes about 32 bytes
plus its key (150 bytes in small batches).
"""

FEW_RECORDS_MAX = 400
"""Maximum records per partition and epoch that a columnar aggregate folds in plain Python instead
of Arrow. The limit is divided by the number of windows per record. Arrow costs 0.4 ms per fold and
little per record. Python takes a fifth of that for 50 records, and the same for 400 records with
distinct keys.
"""

CACHED_WINDOW_ROWS_MAX = 250_000
"""Maximum committed windows that a columnar aggregate caches: 50 MB at 200 bytes each."""

FLUSH_S_MAX = 20.0
"""Timeout for flushing an epoch's records. It is below the transaction timeout of 30 s."""

SEND_OFFSETS_S_MAX = 15.0
"""Timeout for sending offsets to a transaction. When the group coordinator dies, librdkafka finds
the next one after 5 to 6 s, or never (#5456: it waits for a broker event without a timeout). After
this timeout the call and its producer are abandoned, and the epoch is reprocessed.
"""

COMMIT_S_MAX = 10.0
"""Timeout of a commit or abort. After a second the producer is unusable anyway; after this timeout
the outcome must be read from the commit marker.
"""

FENCE_S_MAX = 15.0
"""Timeout of ``init_transactions``. On a new cluster it creates an internal topic (1.5 s)."""

TAKEOVER_RETRY_S = 0.5
"""Delay between retries while brokers do not respond during a takeover."""

PRODUCER_STOP_S = 10.0
"""Timeout for flushing non-transactional sends when the process exits."""

RETRY_BACKOFF_S_MAX = 5.0
"""Maximum delay before a failing record is retried. Its partition is paused meanwhile."""

DEAD_LETTER_HEADER_BYTES_MAX = 8_000
"""Maximum size of the traceback in a dead letter's header. The end, with the error, is kept."""

CLOSING_S_MAX = 0.25
"""Time per epoch for ``on_window_close`` calls, during which no record is processed. Later epochs
close the remaining windows.
"""

CLOSING_SHARE = 0.2
"""Fraction of ``CLOSING_S_MAX`` after which an epoch may stop closing windows early. The epoch
stops only if input records are waiting. It must also have closed as many windows as it changed, so
that an agent cannot open windows faster than they are closed.
"""

CLOSING_TIMES_BOUNDED = 16
"""Factor applied to ``CLOSING_S_MAX`` in a bounded run. On a busy machine each epoch costs seconds,
and no new records are waiting.
"""

EXPIRED_ROWS_PER_EPOCH = 2_000
"""Maximum expired windows to delete per partition and epoch: about 4 ms of work. By default that is
20,000 a second, which is faster than windows can be created for long.
"""

POLL_ALIVE_S = 5.0
"""Time without an iteration after which the poll thread counts as stalled. It normally loops at
least 10 times a second.
"""

OFFSETS_S_MAX = 5.0
"""Timeout for reading committed offsets. A slower read is blocked by an open transaction."""

OFFSETS_ATTEMPT_S = 0.2
"""Timeout of the first attempt to read committed offsets; it doubles with each retry. librdkafka
may wait for a broker event that never comes although it has found the coordinator (as in its issue
5456).
"""

OFFSETS_RETRY_S = 0.02
"""Delay between attempts to read committed offsets."""

READ_PROOF_POLL_S = 0.001
"""How often an offset read checks whether its test commit has arrived. The test commit shows that
the group coordinator is not stale, and also takes about a millisecond.
"""

READ_PROOF_RETRY_S = 0.5
"""Time after which an offset read retries with a new client and a new test commit."""

READ_PROOF_EXPECTED_S = 1.0
"""How long the consumer uses short polls after a test commit for a strongly consistent query.
Queries come in series, so further test commits are likely.
"""

READ_PROOF_IDLE_POLL_S = 0.002
"""Short poll timeout, used while further test commits for consistent queries are likely."""

PENDING_DIAGNOSIS_S = 2.0
"""Time reserved at the end of an offset read to find out why the read is blocked. The cause is an
open transaction or a missing coordinator. The new client for this check needs a few tenths of a
second to find the coordinator.
"""

REPLICA_POLL_RECORDS = 10_000
"""Records that the GlobalTable reader fetches per poll. They are written in smaller chunks."""

REPLICA_POLL_S = 0.2
"""Poll timeout of the GlobalTable reader, and so the longest that stopping it takes."""

REPLICA_ROWS_CACHED_MAX = 50_000
"""Entries of a GlobalTable replica that are cached until it changes: about 10 MB."""

STORE_HEARTBEAT_S = 3_600.0
"""How often an unchanged store records that it is up to date. A store is trusted for half of
``delete.retention.ms`` (12 hours by default), so without this an idle store would be rebuilt.
"""

CAREFUL_RECORDS_MAX = 1_024
"""Maximum records per transaction while a worker searches for a poison pill. After repeated
crashes, transactions start small and grow to this size. Later transactions are unlimited (about
10,000 records). This finds a poison pill in about 20 crashes.
"""

CAREFUL_GROWTH = 4
"""Factor by which transactions grow after repeated crashes: six steps from 1 to 1,024 records. A
larger factor would need more restarts to isolate a poison pill. A smaller factor would delay the
return to full speed.
"""

REPLY_TOPICS_KEPT = 1_000
"""Reply topics that a worker caches. Each process that calls ``ask()`` has its own."""

TOPICS_CHECK_INTERVAL_S = 10.0
"""How often a worker checks that its topics have not changed since it started: two requests."""

TOPICS_FINAL_CHECK_S = 5.0
"""Timeout of the final topic check at shutdown. If it expires, the worker stops normally."""

OUTAGE_AT_STOP_S = 4.0
"""If Kafka has not responded for this long, a stopping worker does not wait to commit, release its
partitions or leave the group. The next owner then fences it, as after a crash.
"""

STOP_IN_OUTAGE_S = 1.0
"""Timeout of each shutdown step, such as closing the sinks, during a Kafka outage."""

TRIM_INTERVAL_S = 30.0
"""How often consumed records are deleted from repartition topics."""

RECORD_BOUND_S_MAX = 450.0
"""Maximum processing timeout. The transaction timeout is twice the processing timeout, and Kafka
allows at most 900 s by default.
"""

OAUTH_TOKEN_S = 300.0
"""Assumed lifetime of an OAuth token that does not say when it expires."""

RESTORE_POLL_RECORDS = 10_000
"""Records fetched per poll while restoring. It equals RESTORE_CHUNK_RECORDS."""

RESTORE_POLL_S = 0.1
"""Poll timeout while restoring a store, and so the longest that cancelling takes."""

RESTORE_PROGRESS_S = 1.0
"""How often the progress of a restore is reported."""

WATCH_S = 2.0
"""Decides whether a record is blamed when processing does not finish in time for a commit. The
record is blamed only if it began at most this long after input was paused for the commit.
"""

PIECE_RECORDS_FIRST = 128
"""Records in the first chunk, when several agents read one partition chunk by chunk."""

PIECE_RECORDS_MAX = 2_048
"""Maximum records per chunk, when several agents read one partition chunk by chunk. This size does
not slow fast agents, and still synchronizes the agents often enough.
"""

PIECE_S_LONG = 1.0
"""A chunk of records that took longer than this is too large, as it delays commits."""

PIECE_S_SHORT = 0.1
"""If a chunk of records was processed faster than this, the next may be larger."""

GID_BYTES_MAX = 63
"""Maximum length of a prepared transaction's id. MySQL allows 64 bytes, and PostgreSQL 63 for a
session name. Sources: https://dev.mysql.com/doc/refman/8.4/en/xa-statements.html,
https://www.postgresql.org/docs/current/runtime-config-logging.html#GUC-APPLICATION-NAME
"""

PREPARE_S_MAX = 8.0
"""Timeout for writing and preparing one sink transaction, including lock waits. This step, sending
the offsets and the commit must together fit into Kafka's transaction timeout of 30 s.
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
"""Timeout for closing a two-phase sink at exit. Prepared transactions are not lost."""

PARTICIPANT_ROWS_BYTES_MAX = 256 * 1024 * 1024
"""Maximum size of the encoded rows per epoch and sink: four times the default ``commit_bytes``. The
rows stay in memory until the epoch is prepared, and a server needs a few seconds to write them.
"""

FILES_MOVES_MAX = 100
"""Maximum retries of a files sink when a prepared transaction's files were moved meanwhile. The
sink moves them only twice, so more retries mean that another program interferes.
"""

FILES_DIRECTORY_BYTES_MAX = 200
"""Maximum bytes of a directory name derived from a column value. File systems allow 255."""

FILES_ROLL_CHECK_S = 1.0
"""How often a files sink checks whether a file is due to be rolled, and so the maximum delay of a
file. Each check lists one directory.
"""

FILES_ADOPT_S = 10.0
"""How long a files sink waits before it finishes another worker's overdue, unchanged output. Taking
over from a running worker is safe, and only wastes that worker's effort on the file.
"""

RELEASE_S_MAX = 2.5
"""Extra time to abort the transaction and release the partitions after a revoke or stop has timed
out. That takes milliseconds, or a second with a new coordinator. Without a release, the next owner
must fence this worker, and a worker with two-phase sinks needs a new incarnation.
"""

SCAN_INTERVAL_S = 60.0
"""How often a worker scans for prepared sink transactions that no worker will finish. Such
transactions hold locks in the sink, but do not block the stream.
"""

AWAIT_BRANCHES_S_MAX = 5.0
"""How long a commit waits for an earlier prepared sink transaction to finish. After that, the input
is reprocessed, because the open Kafka transaction must end within 30 s.
"""

PARTICIPANT_LOCK_S_MAX = 3.0
"""Lock timeout in a two-phase sink. Another worker's epoch finishes much sooner, and a stuck lock
must not use up the prepare timeout.
"""

FENCE_ROW_LOCK_S = 0.25
"""How long fencing waits for a row lock in a sink before it terminates the holder's session."""

PARTICIPANT_CALL_RETRY_S = 0.02
"""Initial delay between attempts within one call to a two-phase sink. It doubles with each attempt
until the call times out.
"""

PARTICIPANT_CALL_RETRY_S_MAX = 0.5
"""Maximum delay between attempts within one call to a two-phase sink, so that a restarted server is
reached soon after it is back.
"""

CONNECT_S_MAX = 5
"""Timeout for connecting to each host of a two-phase sink. libpq needs whole seconds."""

SINK_OPEN_S_MAX = 20.0
"""Timeout for checking a two-phase sink at startup: a few queries, and creating tables."""

COLUMNAR_ROWS_MIN = 64
"""Minimum rows in one yield for converting them to columns before writing. The conversion costs 0.1
ms and saves 3 us per row.
"""

ROW_SHAPES_MAX = 4_096
"""Combinations of column names and value types that a sink caches, about 1 kB each. A stream has a
handful; beyond the limit they are recomputed.
"""

COORDINATOR_BACKLOG_MAX = 10_000
"""Changes that wait to be reported to the coordinator: a quarter of an hour of two-phase epochs,
some 5 MB. Beyond that the least important ones are dropped.
"""

COORDINATOR_REPORT_CHANGES_MAX = 64
"""Maximum number of changes per report to the coordinator."""

COORDINATOR_TRY_S = 5.0
"""Timeout of one attempt to report to the coordinator. A leader change takes half a second."""

COORDINATOR_PAUSE_S = 0.1
"""Initial delay before retrying a report to the coordinator. It doubles each time."""

COORDINATOR_PAUSE_S_MAX = 5.0
"""Maximum delay before retrying a report, so that a recovered coordinator gets it soon."""

COORDINATOR_OFFSETS_S = 1.0
"""How often offsets are reported to the coordinator. They are for display only."""

COORDINATOR_LEASE_MS = 15_000
"""How long a worker counts as alive after its last report. It reports three times per lease."""

COORDINATOR_STOP_S = 2.0
"""How long a stopping worker tries to send its last reports. Its lease expires anyway."""

MYSQL_RESPONSE_S_MAX = 5.0
"""Timeout of one MySQL response. Statements have at most MYSQL_STATEMENT_BYTES_MAX and locks time
out after 3 s, so a longer wait means that the server or the network is down.
"""

MYSQL_DELETIONS_MAX = 200
"""Maximum keys per DELETE statement. MariaDB takes 20 µs per key for 200 keys, 60 µs for 1,000 and
150 µs for 2,000. Beyond 16,000 values it scans the whole table instead of using the index.
"""

MYSQL_STATEMENT_BYTES_MAX = 1_000_000
"""Maximum length of a multi-row INSERT: about 10,000 rows, which take a tenth of a second. Longer
statements gain nothing, and the server's ``max_allowed_packet`` is 16 MiB by default.
"""

COORDINATOR_HOST_STOP_S = 5.0
"""Timeout for stopping a hosted coordinator. Finishing its pending writes takes milliseconds."""

OUTBOX_MESSAGE_BYTES_MAX = 256 * 1024
"""Approximate maximum size of an outbox message: a quarter of the brokers' default limit. A large
yield is split into several messages, which also limits the size of a polled batch.
"""

OUTBOX_POLL_RECORDS = 2_000
"""Messages that an applier fetches per poll, and applies in one local transaction: some 20 ms of
work for SQLite, so that other writers of the file are not held up for long."""

OUTBOX_POLL_S = 0.2
"""Poll timeout of an outbox applier, and so its delay in noticing new partitions."""

OUTBOX_MEASURE_S = 5.0
"""How often an outbox applier checks its topic and deletes the applied messages."""

OUTBOX_STOP_S = 3.0
"""How long a stopping worker applies its committed messages. The next owner applies the rest."""

OUTBOX_UNTOLD_MAX = 100
"""Maximum rejected outbox messages, of up to 256 KiB each, to dead-letter in one batch."""

PAGE_PARTITIONS_MAX = 50
"""Maximum partitions on the status page, which lists those with the highest lag. The page then has
about 100 kB, and is fetched every two seconds.
"""

PAGE_ROWS_MAX = 20
"""Maximum rows per list on the status page, except for the list of partitions."""

PAGE_EPOCHS_KEPT = 20
"""Number of recent epochs on the status page: two seconds at the default interval."""

PAGE_NODES_MAX = 60
"""Maximum nodes in the topology diagram. A larger diagram would be unreadable."""

PAGE_TEXT_CHARS_MAX = 300
"""Maximum length of a text on the status page, such as an error: about three lines."""

PAGE_STALE_S = 5.0
"""Age at which the status page's data counts as stale. It is collected on request."""

PAGE_IN_DOUBT_S = 5.0
"""Age at which the status page highlights an in-doubt transaction. Most take milliseconds."""

CLUSTER_POLL_INTERVAL_S = 5.0
"""How often a worker fetches the state of the coordinator nodes for its status page."""

CLUSTER_POLL_TIMEOUT_S = 2.0
"""Timeout for fetching the state of one coordinator node."""

HTTP_TOKEN_CHARS_MIN = 16
"""Minimum length of a status server token. 16 random hexadecimal digits are 64 bits."""

LOG_IDLE_TIMEOUT_S = 90.0
"""How long a command that reads a log to its end waits for the next record. A killed command's
transaction blocks read_committed consumers for 60 s, plus 10 s until the broker checks it.
"""

STATE_ROWS_HELD_MAX = 2_000_000
"""Maximum entries per partition that a command holds in memory while it reads a changelog. Each
takes about 500 bytes.
"""

CHECKED_DEAD_LETTERS_MAX = 10_000
"""Number of the newest dead letters per partition that `onceflow check` reads. With their
tracebacks they are about 50 MB, which take a second to read.
"""

REPLAY_DEAD_LETTERS_MAX = 500
"""Dead letters that are replayed per transaction: milliseconds of work, and cheap to retry."""

REPLAY_BYTES_MAX = 8_000_000
"""Size at which a transaction that replays dead letters takes no further records."""

TOMBSTONES_MAX = 100_000
"""Maximum entries that a reset deletes per transaction, which takes under a second."""

RESCALE_SAMPLE_RECORDS = 1_000
"""Number of recent records per partition that are sampled to find out how producers partition keys.
With two partitions, a producer that wrote 1 % of the records is detected in 99 % of cases.
"""

RESCALE_PIECE_RECORDS = 200_000
"""Maximum changelog records that a rescale moves per transaction: about a second of work."""

RESCALE_PIECE_BYTES = 50_000_000
"""Size at which a rescale transaction takes no further records. They occupy about three times as
much memory in Python.
"""

RESCALE_MEMORY_BYTES = 200_000_000
"""Memory for the keys of moved entries that must be deleted from their old partition: about three
million keys. Beyond it, the keys are read again.
"""

LEFT_TASKS_S = 1.0
"""How long an application's leftover asyncio tasks may run at shutdown, and how long they may take
to end after cancellation. Faust uses the same value.
"""

YOUNG_OBJECTS_MAX = 100_000
"""Allocations that trigger a young-generation garbage collection: a few milliseconds of work."""

STARTING_OBJECTS_MAX = 250_000
"""Replaces YOUNG_OBJECTS_MAX during startup, which creates 150,000 objects and hardly any garbage.
With Python's default of 700, a tenth of the startup time goes into garbage collection.
"""

AVRO_EMPTY_VALUES_MAX = 10_000
"""Number of nulls and empty records allowed in one Avro value, beyond `VALUES_PER_BYTE_MAX`. A few
bytes can declare billions of them, and decoding takes a millisecond per thousand.
"""

AVRO_DEFAULTS_MAX = 10_000
"""Maximum number of values in the defaults of one Avro record. Nested defaults can double with each
level of a schema. Writing this many takes a few milliseconds.
"""

AVRO_DECIMAL_BYTES_MAX = 4_096
"""Maximum size of an Avro decimal: 9,800 digits, which take 5 ms. The cost is quadratic."""

JSON_SCHEMA_STEPS_PER_BYTE_MAX = 100
"""Maximum JSON Schema references to follow per byte of a value, at about 10 us each. A field of ten
bytes needs a handful, or a thousand if it may be one of hundreds of types.
"""

JSON_SCHEMA_PATTERNS_S_MAX = 0.5
"""CPU time limit for matching the patterns of a JSON Schema against one value. Typical patterns
take a microsecond per string, but some take exponential time.
"""

VALUES_PER_BYTE_MAX = 8
"""Maximum Protobuf fields or Avro nulls per byte of an encoded value. Absent fields and nulls take
no bytes when encoded, but 50 bytes of memory each. A message with a tenth of its 200 fields set has
about two fields per byte.
"""
