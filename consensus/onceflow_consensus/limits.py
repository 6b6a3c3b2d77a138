"""All limits of the package, each with its unit and its reason."""

from __future__ import annotations

MAX_MESSAGE_BYTES = 1024 * 1024
"""The maximum bytes of log entries that a leader sends to a follower in one message.

The size balances round trips against the cost of resending, and must fit the frame limit.
"""

MAX_INFLIGHT_MESSAGES = 256
"""The maximum number of unacknowledged append messages per follower.

This is enough to hide the round-trip time. More would only increase commit latency.
"""

MAX_INFLIGHT_BYTES = 16 * 1024 * 1024
"""The maximum bytes that a leader sends to a follower without an acknowledgement.

The value is large enough to keep the network link busy, but small enough to buffer for each
follower.
"""

MAX_UNCOMMITTED_BYTES = 64 * 1024 * 1024
"""The maximum bytes of log entries that a leader has proposed but not yet applied.

Further proposals are dropped, so that the log of a leader without a quorum cannot grow
indefinitely.
"""

MAX_APPLYING_BYTES = 4 * 1024 * 1024
"""The maximum bytes of log entries that are handed to the state machine but not yet applied."""

MAX_PENDING_READS = 16 * 1024
"""The maximum number of reads that wait for a quorum to confirm the leader.

Further reads are dropped, because a leader without a quorum cannot serve them anyway.
"""

HEARTBEAT_TICKS = 1
"""The number of ticks between a leader's heartbeats.

A tick is one step of the engine's logical clock. The code that runs the engine chooses its length.
"""

ELECTION_TICKS = 10
"""The election timeout, in ticks of the engine's logical clock.

It is ten heartbeat intervals, so that a few lost heartbeats do not cause an election.
"""

SEGMENT_BYTES = 64 * 1024 * 1024
"""The size of a log segment file.

Segments are preallocated, so that a sync does not have to update the file size. Larger segments
would delay freeing disk space, because compaction deletes only whole segments.
"""

MAX_RECORD_BYTES = 32 * 1024 * 1024
"""The maximum size of one record in a replica's log files.

If a stored record claims to be larger, it is treated as corrupt. No network message could have
delivered such a large log entry.
"""

MAX_BATCH_BYTES = 8 * 1024 * 1024
"""The maximum bytes of log writes that are batched into one disk sync.

The limit bounds how long the first write of a batch waits for the later writes.
"""

SNAPSHOT_CHUNK_BYTES = 1024 * 1024
"""Size of the chunks in which a snapshot is read and written."""

KEPT_SNAPSHOTS = 2
"""The number of snapshots that are kept on disk.

Besides the newest snapshot, an older snapshot is kept because a peer may still be receiving it.
"""

MAX_SESSIONS = 16 * 1024
"""The maximum number of open client sessions. Further sessions are rejected.

A session takes about half a kilobyte. Replicas with different limits would diverge. Treat a change
of this limit, or of any other limit on sessions or keys, as a change of the data format.
"""

MIN_SESSION_TIMEOUT_MS = 1_000
"""The minimum session timeout. It is longer than the time to elect a new leader."""

MAX_SESSION_TIMEOUT_MS = 3_600_000
"""The maximum session timeout.

It ensures that the command results of a dead client are stored for at most an hour.
"""

SESSION_SWEEP_MS = 1_000
"""Interval between scans of all sessions for expired sessions.

It is measured with the timestamps of log entries, not with a node's clock.
"""

MAX_UNANSWERED_COMMANDS = 4 * 1024
"""The maximum number of commands that one client session may have in flight.

It is also the maximum number of results that the cluster stores for the session, in case the client
retries.
"""

MAX_KEPT_OUTCOMES = 256 * 1024
"""The maximum number of command results that the cluster stores for all clients together.

Results are stored in case a client retries. The limit bounds memory and snapshot time. It is a soft
limit: the results of one batch of commands can push the total above it.
"""

MAX_RESPONSE_BYTES = 4 * 1024
"""The maximum size of a command's response.

The cluster stores each response in case the client retries. Use queries for large results.
"""

MAX_KEY_BYTES = 4 * 1024
"""The maximum size of a key in the key-value store.

It is small enough that many keys fit into one page of scan results, and that an error message can
show a whole key.
"""

MAX_VALUE_BYTES = 512 * 1024
"""The maximum size of a value in the key-value store.

It is small enough that a key and its value fit into one message between nodes.
"""

MAX_SCAN_PAGE_BYTES = 256 * 1024
"""The soft size limit of one page of results from a key scan.

The limit keeps a scan from delaying commands.
"""

MAX_SCAN_PAGE_ENTRIES = 1_000
"""The maximum number of entries in one page of results from a key scan.

The limit keeps a scan from delaying commands.
"""

MAX_FRAME_BYTES = 32 * 1024 * 1024
"""The maximum size of a network frame between two nodes.

It is large enough for an append message that carries the largest possible log entry.
"""

MAX_CLIENT_FRAME_BYTES = 4 * 1024 * 1024
"""Maximum frame size from a client. It limits the input that a node buffers per client."""

MAX_COMMAND_BYTES = 1024 * 1024
"""Maximum size of one command or query."""

MAX_BATCH_ENTRY_BYTES = 128 * 1024
"""The size limit for combining several client requests into one log entry.

A single larger request gets an entry of its own. A higher limit would only delay later entries.
"""

MAX_PIPELINED_ENTRIES = 4
"""The maximum number of log entries that are proposed but not yet applied.

At the limit, new commands wait and are batched into the next entry. Batches therefore grow with the
load.
"""

MAX_CLIENTS = 1024
"""Maximum client connections per node. Further connections are rejected."""

MAX_CONNECTIONS = 2 * 1024
"""The maximum number of connections per listening address, including unfinished handshakes.

At the limit, a new connection replaces the oldest connection that is still in its
handshake. If all handshakes are finished, the new connection is closed instead.
"""

MAX_GREETING_BYTES = 16 * 1024
"""Maximum size of the handshake frame, which limits memory use before authentication."""

MAX_OUTSTANDING_COMMANDS = 16 * 1024
"""The maximum number of commands and queries in flight on one client connection.

Further commands and queries are rejected.
"""

MAX_WAITING_BYTES = 32 * 1024 * 1024
"""The maximum bytes of client commands that a node queues before it proposes them.

Further commands are rejected.
"""

MAX_PEER_QUEUE_BYTES = 48 * 1024 * 1024
"""The maximum bytes that are queued for one peer. Further messages are dropped.

It exceeds ``MAX_INFLIGHT_BYTES``, so it is reached only if the peer has stopped reading.
"""

MAX_CLIENT_QUEUE_BYTES = 16 * 1024 * 1024
"""The maximum bytes of unsent responses that a node queues for one client.

If the limit is exceeded, the client is disconnected.
"""

TICK_MS = 24
"""The length of one tick of the consensus engine's logical clock.

With a timeout of ``ELECTION_TICKS`` ticks, a dead leader is detected after 240 to 480 ms. That is
fast enough for clients, but longer than the pauses of a busy machine.
"""

ELECTION_SPREAD_MAX = 8
"""The upper limit of the election timeout's random part, as a multiple of the base timeout.

The range of the random part widens after each failed election, so that candidates collide less
often.
"""

DISK_STALL_MS = 3_000
"""How long a disk write may be pending before the node stops sending to its peers.

A leader with a stalled disk thus loses its leadership. The limit is long enough for two syncs on a
very busy disk, because waiting for them is cheaper than a leader change.
"""

STATE_SYNC_BYTES = 4 * 1024 * 1024
"""The number of bytes that are written to a snapshot file between two disk syncs.

A single large sync at the end would delay the log's syncs on the same disk.
"""

QUICK_WRITE_BYTES = 8 * 1024
"""The maximum size of a log write that may run on the event loop, not on the writer thread.

Syncing such a small write takes about as long as passing it to the thread and back.
"""

SLOW_WRITE_MS = 4.0
"""The disk counts as slow if the average duration of a log write exceeds this value.

Small writes normally run on the event loop, where a slow disk would block this node's
reads. So while the disk is slow, all writes run on the writer thread.
"""

SLOW_DISK_BACKOFF_MS = 150
"""How long the writer thread handles all log writes after the disk was found to be slow.

The period is short, because the slowness is often temporary. On a busy machine, even a
fast disk has an occasional slow sync.
"""

COMMIT_NOTICE_MS = 5
"""How long the leader may wait before it announces a new commit index to followers.

If new entries are sent in that time, the same message carries the commit index.
"""

SNAPSHOT_LOG_BYTES = 64 * 1024 * 1024
"""The log must grow by at least this many bytes before the next snapshot is taken.

If the last snapshot was larger, the log must grow by that snapshot's size instead. Snapshots thus
never write more data than the log does.
"""

KEPT_LOG_ENTRIES = 4096
"""The maximum number of log entries that are kept although a snapshot covers them.

A peer that lags slightly can catch up from these entries, and needs no snapshot.
"""

KEPT_LOG_BYTES = 16 * 1024 * 1024
"""The maximum bytes of log entries that are kept although a snapshot covers them."""

MAX_STATE_BYTES = 16 * 1024 * 1024 * 1024
"""The maximum size of a snapshot that a peer may send. Larger snapshots are rejected."""

UNACKED_MS = 3_000
"""How long TCP may wait for an acknowledgement of sent data (``TCP_USER_TIMEOUT``).

After this time, the connection is closed and opened again.
"""

KEEPALIVE_S = 30
"""Idle time after which a keepalive probe is sent on a connection."""
