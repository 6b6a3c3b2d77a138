"""All limits of the package, each with its unit and its reason."""

from __future__ import annotations

MAX_MESSAGE_BYTES = 1024 * 1024
"""Maximum bytes of entries per append message. It is large enough to amortise a round trip, and
small enough that a lost message costs little and a receiver can limit its frame size.
"""

MAX_INFLIGHT_MESSAGES = 256
"""Maximum unacknowledged append messages per follower. A deep pipeline hides the round trip; an
even deeper one only fills the follower's queue and increases commit latency.
"""

MAX_INFLIGHT_BYTES = 16 * 1024 * 1024
"""Maximum unacknowledged bytes per follower. It exceeds the bandwidth-delay product, yet a leader
can afford to buffer this much for each follower.
"""

MAX_UNCOMMITTED_BYTES = 64 * 1024 * 1024
"""Maximum bytes that are proposed but not yet committed. Further proposals are dropped, so that the
log of a leader without a quorum cannot grow indefinitely.
"""

MAX_APPLYING_BYTES = 4 * 1024 * 1024
"""Maximum bytes of committed entries that the state machine has yet to report as applied."""

MAX_PENDING_READS = 16 * 1024
"""Maximum reads that wait for a heartbeat round. Further reads are dropped, because a leader
without a quorum cannot serve them anyway.
"""

HEARTBEAT_TICKS = 1
"""Ticks between heartbeats. The caller chooses the length of a tick."""

ELECTION_TICKS = 10
"""Election timeout in ticks. It is ten heartbeat intervals, so that a few lost heartbeats do not
cause an election.
"""

SEGMENT_BYTES = 64 * 1024 * 1024
"""Size of a log segment. Segments are preallocated, so that a sync writes only data and no file
size. They are not larger because compaction frees only whole segments.
"""

MAX_RECORD_BYTES = 32 * 1024 * 1024
"""A log record with a larger length is corrupt, because no message can carry such an entry."""

MAX_BATCH_BYTES = 8 * 1024 * 1024
"""Maximum bytes per sync, so that later writes do not delay the first one."""

SNAPSHOT_CHUNK_BYTES = 1024 * 1024
"""Size of the chunks in which a snapshot is read and written."""

KEPT_SNAPSHOTS = 2
"""Snapshots retained on disk: the newest, and an older one that may still be in transfer."""

MAX_SESSIONS = 16 * 1024
"""Maximum number of open client sessions. Further registrations are rejected.

A session takes half a kilobyte. Like all limits on sessions and keys, this limit affects the
replicated state. Changing the limit therefore changes the format.
"""

MIN_SESSION_TIMEOUT_MS = 1_000
"""Minimum session timeout. It is longer than a leader change."""

MAX_SESSION_TIMEOUT_MS = 3_600_000
"""Maximum session timeout, so that a dead client's outcomes are retained for an hour at most."""

SESSION_SWEEP_MS = 1_000
"""Interval between scans of all sessions for expired sessions.

It is measured with the timestamps of log entries, not with a node's clock.
"""

MAX_UNANSWERED_COMMANDS = 4 * 1024
"""Maximum number of command outcomes that the cluster retains per session.

A client cannot have more commands than this in flight.
"""

MAX_KEPT_OUTCOMES = 256 * 1024
"""Maximum outcomes retained across all sessions; one batch may exceed it. It limits their memory,
and the time that a snapshot needs to copy them.
"""

MAX_RESPONSE_BYTES = 4 * 1024
"""Maximum size of a command's response, which is retained. Use queries for large results."""

MAX_KEY_BYTES = 4 * 1024
"""Maximum key size in the key-value store. It lets many keys fit into one scan page, and lets an
error message print a whole key.
"""

MAX_VALUE_BYTES = 512 * 1024
"""Maximum value size in the key-value store. A key and value fit into one peer message."""

MAX_SCAN_PAGE_BYTES = 256 * 1024
"""Soft size limit of a scan page, so that a query does not delay commands."""

MAX_SCAN_PAGE_ENTRIES = 1_000
"""Maximum entries per scan page, so that a query does not delay commands."""

MAX_FRAME_BYTES = 32 * 1024 * 1024
"""Maximum frame size between peers. It fits an append message with the largest entry."""

MAX_CLIENT_FRAME_BYTES = 4 * 1024 * 1024
"""Maximum frame size from a client. It limits the input that a node buffers per client."""

MAX_COMMAND_BYTES = 1024 * 1024
"""Maximum size of one command or query."""

MAX_BATCH_ENTRY_BYTES = 128 * 1024
"""Size limit for batching commands into one entry; the first request may exceed it. An entry is
replicated and applied as a whole, so a larger one would only delay later entries.
"""

MAX_PIPELINED_ENTRIES = 4
"""Batches that may be proposed but not yet applied. Further commands accumulate meanwhile, so
entries grow with the load.
"""

MAX_CLIENTS = 1024
"""Maximum client connections per node. Further connections are rejected."""

MAX_CONNECTIONS = 2 * 1024
"""Maximum connections per listening address, including unfinished handshakes.

At the limit, the oldest connection with an unfinished handshake is closed. If there is no such
connection, the new connection is closed.
"""

MAX_GREETING_BYTES = 16 * 1024
"""Maximum size of the handshake frame, which limits memory use before authentication."""

MAX_OUTSTANDING_COMMANDS = 16 * 1024
"""Commands and queries per connection that await a response. Further ones are rejected."""

MAX_WAITING_BYTES = 32 * 1024 * 1024
"""Bytes of commands that wait at one node to be proposed. Further commands are rejected."""

MAX_PEER_QUEUE_BYTES = 48 * 1024 * 1024
"""Maximum bytes queued for one peer. Further messages are dropped, as on a broken network. It
exceeds the in-flight window, so only a peer that has stopped reading reaches it.
"""

MAX_CLIENT_QUEUE_BYTES = 16 * 1024 * 1024
"""Bytes of responses queued for one client. A client that exceeds it is disconnected."""

TICK_MS = 24
"""Length of a tick. With ``ELECTION_TICKS`` a dead leader is detected after 240 to 480 ms: fast for
clients, yet longer than the pauses of a busy machine.
"""

ELECTION_SPREAD_MAX = 8
"""Maximum range of the randomized election timeout, as a multiple of the base timeout. The range
grows with each election that produces no leader.
"""

DISK_STALL_MS = 3_000
"""A node stops sending messages if a disk write takes longer than this.

The value is longer than two consecutive syncs on a disk under heavy writeback. Waiting for such
syncs costs less than a leader change.
"""

STATE_SYNC_BYTES = 4 * 1024 * 1024
"""Bytes between syncs while a state file is written. A single sync at the end would delay the log's
syncs on the same disk.
"""

QUICK_WRITE_BYTES = 8 * 1024
"""Entries up to this size are written on the event loop if no other write is in flight. Syncing
them takes about as long as a round trip to the writer thread.
"""

SLOW_WRITE_MS = 4.0
"""Log writes move from the event loop to the writer thread if their average duration exceeds this.

Compared with such slow syncs, the thread adds little. On the event loop, each sync would also block
this node's reads.
"""

SLOW_DISK_BACKOFF_MS = 150
"""How long all writes go to the writer thread after event loop writes were slow. It is short
because on a busy machine an occasional sync takes tens of milliseconds, which must not make the
thread the default. A disk that stays slow is detected again within one or two writes.
"""

COMMIT_NOTICE_MS = 5
"""How long the leader may delay a message that only announces a new commit index.

If the leader sends new entries within this time, that message carries the commit index instead.
"""

SNAPSHOT_LOG_BYTES = 64 * 1024 * 1024
"""Log growth that triggers a snapshot. If the last snapshot was larger, its size is used instead,
so that snapshots never write more than the log does.
"""

KEPT_LOG_ENTRIES = 4096
"""Entries retained before a snapshot, so that a slightly lagging peer needs no snapshot."""

KEPT_LOG_BYTES = 16 * 1024 * 1024
"""Maximum size of the entries that are retained before a snapshot."""

MAX_STATE_BYTES = 16 * 1024 * 1024 * 1024
"""A streamed snapshot that announces a larger size is rejected."""

UNACKED_MS = 3_000
"""How long sent data may stay unacknowledged before the connection is reopened."""

KEEPALIVE_S = 30
"""Idle time after which a keepalive probe is sent on a connection."""
