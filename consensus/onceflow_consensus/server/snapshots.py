"""Takes snapshots, compacts the log, and sends snapshots to peers.

A snapshot is due when the log has grown enough: by a configured size or by the size of
the last snapshot, whichever is larger. A thread writes the snapshot file from an
immutable view of the state. Once the file is durable, the snapshot is recorded in the
log, and the log is compacted.

Compaction keeps the most recent entries, for peers that lag only a little. A peer that is
further behind receives the newest snapshot file in chunks, over a separate connection.

After the consensus engine asks for a snapshot to be sent, it waits to learn the outcome.
So this module reports every transfer to the engine, whether it succeeded or failed.
"""

from __future__ import annotations

import asyncio
from collections import deque

from onceflow_consensus import limits
from onceflow_consensus.errors import FrameRefused, RequestRefused, StorageFailed
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.messages import Entry, RaftSnapshot, payload_bytes
from onceflow_consensus.raft.ready import PeerSendResult
from onceflow_consensus.replica import PeerMessage
from onceflow_consensus.server.data_directory import create_state_header, encode_reference
from onceflow_consensus.server.shared_state import SharedNodeState
from onceflow_consensus.storage import WriteRequest
from onceflow_consensus.transport.codec import ConnectionPurpose
from onceflow_consensus.transport.connection import FramedConnection
from onceflow_consensus.transport.peer_connections import open_framed_connection

_SAMPLES_PER_TAIL = 16
"""How many samples cover the *tail*: the recent log entries that compaction keeps.

The tail's size is given in bytes, but compaction needs the log index at which the tail
begins. The samples translate between the two. Each sample pairs a log index with the
number of bytes applied up to that index.
"""

_RECEIVER_TIMEOUT_S = 60.0
"""How long to wait for a peer to confirm that a received snapshot is durable."""


class SnapshotManager:
    """Takes and sends the snapshots of one node, and compacts its log."""

    def __init__(self, member: SharedNodeState) -> None:
        self._member = member
        self._log_bytes = 0
        self._due_bytes = member.options.snapshot_log_bytes or limits.SNAPSHOT_LOG_BYTES
        self._min_due_bytes = self._due_bytes
        self._kept_bytes = min(limits.KEPT_LOG_BYTES, self._due_bytes // 4)
        self._size_samples: deque[tuple[int, int]] = deque([(0, member.data.applied_index)])
        self._total_bytes = 0
        self._taking: asyncio.Task[None] | None = None
        self._sending: dict[PeerId, asyncio.Task[None]] = {}

    def on_entries_applied(self, entries: tuple[Entry, ...]) -> None:
        """Add up the size of applied entries, and take a snapshot if the log has grown enough."""
        applied_bytes = payload_bytes(entries)
        self._log_bytes += applied_bytes
        self._total_bytes += applied_bytes
        if self._total_bytes - self._size_samples[-1][0] >= self._kept_bytes // _SAMPLES_PER_TAIL:
            self._size_samples.append((self._total_bytes, entries[-1].index))
        if self._log_bytes >= self._due_bytes:
            self.take_snapshot()

    def reset_log_size(self) -> None:
        """Reset the log size counters after a received snapshot has replaced the log."""
        self._log_bytes = 0
        self._size_samples = deque([(self._total_bytes, self._member.data.applied_index)])

    def take_snapshot(self) -> None:
        """Take a snapshot of the current state, unless a snapshot is already in progress."""
        if self._taking is not None:
            return
        data = self._member.data
        index = data.applied_index
        term = data.log.term_at(index)
        if term is None or index <= data.log.newest_snapshot.index:
            return
        self._log_bytes = 0
        configuration = self._member.replica.status.configuration
        header = create_state_header(
            self._member.options.cluster_id, index, term, data.encode_members()
        )
        pieces = data.state.take_snapshot()

        async def write_snapshot_file() -> None:
            try:
                reference = await asyncio.to_thread(data.files.write, header, pieces)
                own = RaftSnapshot(index, term, configuration, encode_reference(reference))
                self._due_bytes = max(self._min_due_bytes, reference.size_bytes)
                self._member.writes.submit(WriteRequest(own_snapshot=own), (), self._compact_log)
            except StorageFailed as failure:
                self._member.fail(failure)
            finally:
                self._taking = None

        self._taking = asyncio.create_task(write_snapshot_file(), name="take-snapshot")

    def _compact_log(self) -> None:
        """Delete the log entries and state files that the new snapshot has made unnecessary.

        The most recent entries are kept for peers that lag slightly.
        """
        member = self._member
        member.counters.snapshots_taken_total += 1
        log = member.data.log
        index = min(log.newest_snapshot.index, member.data.applied_index)
        while (
            len(self._size_samples) > 1
            and self._size_samples[1][0] <= self._total_bytes - self._kept_bytes
        ):
            self._size_samples.popleft()
        # The tail is limited in both entries and bytes; use the stricter limit.
        index = min(index, max(self._size_samples[0][1], index - limits.KEPT_LOG_ENTRIES))
        request = log.compaction_to(index)
        if request.compacted is not None:
            member.writes.submit(request, ())
        member.data.files.delete_old_files(log.newest_snapshot.index)

    def send(self, message: PeerMessage) -> None:
        """Start sending a snapshot to a peer. The result is reported to the engine."""
        peer_id = message.to
        if peer_id in self._sending:
            # The transfer in progress is sufficient, and its result will be reported.
            return
        received = message.raft_snapshot
        if received is None or peer_id not in received.configuration.peer_ids:
            # A snapshot from before the peer was added does not list it as a member. The engine
            # retries, and gets the one that is taken now.
            self.take_snapshot()
            self._member.report(peer_id, PeerSendResult.SNAPSHOT_FAILED)
            return
        self._sending[peer_id] = asyncio.create_task(
            self._send_snapshot_and_report(message, received), name=f"snapshot-to-{peer_id}"
        )

    async def _send_snapshot_and_report(self, message: PeerMessage, sent: RaftSnapshot) -> None:
        report = PeerSendResult.SNAPSHOT_FAILED
        try:
            await self._stream_snapshot(message, sent)
            report = PeerSendResult.SNAPSHOT_DELIVERED
        except OSError, FrameRefused, RequestRefused:
            self._member.counters.snapshot_failures_total += 1
        finally:
            del self._sending[message.to]
            self._member.report(message.to, report)
        self._member.counters.snapshots_sent_total += 1

    async def _stream_snapshot(self, message: PeerMessage, sent: RaftSnapshot) -> None:
        """Stream the state file to a peer, and wait for its acknowledgement.

        Raises:
            OSError, FrameRefused, RequestRefused: the transfer failed.
        """
        member = self._member
        loop = asyncio.get_running_loop()
        acknowledged: asyncio.Future[None] = loop.create_future()

        def on_closed(_link: FramedConnection, error: Exception | None) -> None:
            if not acknowledged.done():
                acknowledged.set_exception(
                    error or ConnectionResetError("connection closed before a response arrived")
                )

        def on_response(_link: FramedConnection, _bodies: list[bytes]) -> None:
            if not acknowledged.done():
                acknowledged.set_result(None)

        address = member.links.get_address(message.to)
        hello = member.identity.encode_handshake(ConnectionPurpose.SNAPSHOT, message.to)
        link = await open_framed_connection(address, hello, member.links.tls, on_closed)
        link.on_bodies = on_response
        try:
            link.send(member.codec.encode([message]))
            with member.data.files.get_path(sent.index, sent.term).open("rb") as file:
                while data := await asyncio.to_thread(file.read, limits.SNAPSHOT_CHUNK_BYTES):
                    link.send(data)
                    link.flush()
                    await link.wait_writable()
                    if acknowledged.done():
                        break
            async with asyncio.timeout(_RECEIVER_TIMEOUT_S):
                await acknowledged
        finally:
            link.abort()
            if acknowledged.done() and not acknowledged.cancelled():
                acknowledged.exception()

    async def close(self) -> None:
        """Cancel the snapshots that are being taken or sent."""
        tasks = [*self._sending.values()]
        if self._taking is not None:
            tasks.append(self._taking)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
