"""Deliberate bugs that are injected to prove that the simulator can find them.

Most of the Raft and quorum bugs have occurred in other implementations. The storage bugs affect the
log on disk, or the code that drives an engine.

Each bug is written as a diff. The first line has the bug's command-line name, and the affected
function as ``module:qualified.name``. Lines with ``-`` give the text to remove, and lines with
``+`` give its replacement. If there is no replacement, whole lines are removed.
"""

from __future__ import annotations

from collections.abc import Iterator

from onceflow_consensus.testing.simulator.mutation_testing import Mutation

_RAFT = r"""
majority-minus-one: quorum.majority:majority_size
- voter_count // 2 + 1
+ max(1, voter_count // 2)

own-vote-counted-twice: quorum.majority:vote_result
- granted = sum(1 for voter in voters if votes.get(voter, False))
+ granted = 1 + sum(1 for voter in voters if votes.get(voter, False))

highest-instead-of-median: quorum.majority:committed_index
- indices[len(indices) - majority_size(len(indices))]
+ indices[-1]

joint-quorum-of-the-union: quorum.majority:JointVoters.committed_index
- return min(index, committed_index(self.outgoing, acked)) if self.outgoing else index
+ return committed_index(self.peer_ids, acked)

joint-election-by-one-half: quorum.majority:JointVoters.vote_result
- results = {vote_result(self.incoming, votes), vote_result(self.outgoing, votes)}
+ results = {vote_result(self.incoming, votes)}

vote-forgotten-in-the-same-term: raft.state:RaftState._reset
- if term != self.term:
+ if True:

vote-kept-for-the-next-term: raft.state:RaftState._reset
-             self.vote = NO_PEER

vote-sent-before-it-is-durable: raft.state:RaftState.post
- if message.kind in AFTER_PERSIST_KINDS:
+ if message.kind in AFTER_PERSIST_KINDS - {MessageKind.VOTE_RESP} or message.to == self.peer_id:

append-acknowledged-before-it-is-durable: raft.state:RaftState.post
- if message.kind in AFTER_PERSIST_KINDS:
+ if message.kind in AFTER_PERSIST_KINDS - {MessageKind.APP_RESP} or message.to == self.peer_id:

vote-not-written: raft.state:RaftState.hard_state
- return HardState(self.term, self.vote, self.log.commit_index)
+ return HardState(self.term, NO_PEER, self.log.commit_index)

vote-for-a-log-that-is-behind: raft.log:is_up_to_date
- return (candidate.term, candidate.index) >= (own.term, own.index)
+ return candidate.term >= own.term

longer-log-wins-over-later-term: raft.log:is_up_to_date
- return (candidate.term, candidate.index) >= (own.term, own.index)
+ return candidate.index >= own.index

second-vote-in-a-term: raft.election:handle_vote_request
- or (state.vote == NO_PEER and state.raft_leader == NO_PEER)
+ or state.raft_leader == NO_PEER

leading-before-the-own-vote-is-durable: raft.election:handle_vote_response
- result is VoteResult.WON and state.peer_id in state.tracker.votes
+ result is VoteResult.WON

answers-of-older-terms-accepted: raft.message_dispatch:_admit_term
-         _handle_stale_term(state, message)
-         return False
+         _handle_stale_term(state, message)
+         return message.kind is MessageKind.VOTE_RESP or (
+             message.kind is MessageKind.APP_RESP and not message.rejected
+         )

not-stepping-down: raft.message_dispatch:_admit_higher_term
-     if not is_hypothetical:
+     if state.role is Role.LEADER and kind is MessageKind.APP_RESP:
+         return False
+     if not is_hypothetical:

entries-of-earlier-terms-committed-by-counting: raft.replication:advance_commit
- if index <= state.log.commit_index or not state.log.matches(EntryId(state.term, index)):
+ if index <= state.log.commit_index:

rejection-counted-as-acknowledgement: raft.replication:handle_append_response
-         _handle_rejection(state, progress, message)
-         return
+         _handle_rejection(state, progress, message)

more-acknowledged-than-proven: raft.follower:handle_append
- _acknowledge(state, message.sender, proven)
+ _acknowledge(state, message.sender, state.log.last_index)

delayed-append-cuts-newer-entries: raft.log:find_conflict
- if log.term_at(entry.index) != entry.term:
+ if entry.index > log.commit_index:

append-taken-without-the-entry-before: raft.log:append_from_leader
- if not log.matches(previous):
+ if log.term_at(previous.index) is None:

more-committed-than-proven: raft.log:append_from_leader
- log.commit_to(min(commit_index, proven_index))
+ log.commit_to(min(commit_index, log.last_index))

heartbeat-commits-what-the-follower-lacks: raft.outgoing_messages:broadcast_heartbeat
- commit_index = min(progress.match_index, state.log.commit_index)
+ commit_index = state.log.commit_index

write-report-for-replaced-entries-believed: raft.proposals:handle_persisted
-     if message.index and message.term >= state.term:
-         state.log.unstable.stable_to(EntryId(message.log_term, message.index))
+     if message.index:
+         held_term = state.log.term_at(message.index) or 0
+         state.log.unstable.stable_to(EntryId(held_term, message.index))

progress-kept-from-an-earlier-leadership: raft.progress_tracker:ProgressTracker.reset
- last_index if peer_id == own_id else 0
+ last_index if peer_id == own_id else min(last_index, self.progress[peer_id].match_index)

read-without-a-round-of-heartbeats: raft.read_index:_confirm_read
- if state.tracker.is_singleton or state.options.read_mode is ReadMode.LEASE:
+ if True:

read-confirmed-by-any-heartbeat: raft.state:ReadQueue.acknowledge
- number = int.from_bytes(context, "big")
+ number = self._confirmed_count + len(self._unconfirmed)

read-before-the-first-commit-of-a-term: raft.read_index:read_as_leader
- if _has_committed_in_term(state):
+ if True:

snapshot-overwrites-a-newer-log: raft.follower:_restore_snapshot
- if state.log.matches(EntryId(received.term, received.index)):
+ if False:

members-of-a-snapshot-ignored: raft.follower:_restore_snapshot
-     state.tracker.restore(received.configuration, state.log.last_index)

applied-again-after-a-restart: raft.state:RaftState.__init__
- self.cursor.applied_to(max(applied_index, self.cursor.applied_index), 0)
+ self.cursor.applied_to(self.cursor.applied_index, 0)

change-before-the-last-one-is-applied: raft.proposals:_can_accept_conf_change
- if state.pending_conf_index > state.cursor.applied_index:
+ if False:

change-right-after-an-election: raft.state:RaftState.become_leader
- self.pending_conf_index = self.log.last_index
+ self.pending_conf_index = 0

campaign-with-a-change-to-apply: raft.election:maybe_campaign
- not state.is_promotable or _has_unapplied_change(state)
+ not state.is_promotable

probing-never-resumed: raft.replication:handle_heartbeat_response
-     progress.is_flow_paused = False

joint-configuration-never-left: raft.proposals:applied_to
- propose_as_leader(state, leave)
+ return

transfer-never-given-up: raft.message_dispatch:_tick_leader
-         state.transferee = NO_PEER
"""

_PAXOS = r"""
replaced-log-counted-as-accepted: paxos.state:PaxosState._reset_ballot_state
- self.tracker.reset(self.peer_id, 0)
+ self.tracker.reset(self.peer_id, self.log.last_index)

promise-of-a-lower-ballot: paxos.message_dispatch:_admit_ballot
- elif message.ballot != state.promised:
+ elif message.ballot != state.promised and message.kind is not PaxosKind.ACCEPT:

two-owners-of-a-number: paxos.message_dispatch:_admit_ballot
- elif message.ballot != state.promised:
+ elif message.term != state.promised.number:

promise-sent-before-it-is-durable: paxos.state:PaxosState.post
- if kind in AFTER_PERSIST_KINDS:
+ if kind in AFTER_PERSIST_KINDS and (
+             kind.value != "Promise" or message.to == self.peer_id
+         ):

accepted-sent-before-it-is-durable: paxos.state:PaxosState.post
- if kind in AFTER_PERSIST_KINDS:
+ if kind in AFTER_PERSIST_KINDS and (
+             kind.value != "Accepted" or message.to == self.peer_id
+         ):

owner-of-the-promise-not-written: paxos.state:PaxosState.hard_state
- HardState(self.promised.number, self.promised.owner, self.log.commit_index)
+ HardState(self.promised.number, NO_PEER, self.log.commit_index)

highest-promise-not-adopted: paxos.proposer:advance_preparation
- if is_more_up_to_date(proposal.promises[proposal.best_acceptor()].last, state.log.last_id):
+ if False:

longest-instead-of-highest-promise: paxos.state:_get_log_rank
- return last.term, last.index
+ return last.index, last.term

ballot-opened-without-the-own-promise: paxos.state:PaxosState.tally_promises
- if result is VoteResult.WON and self.peer_id not in proposal.promises:
+ if False:

entries-of-lower-ballots-decided-by-counting: paxos.log_replication:advance_decided_index
- is_own = state.log.matches(EntryId(state.promised.number, index))
+ is_own = True

answers-of-other-ballots-counted: paxos.message_dispatch:step
- is_expected = state.phase is not ProposerPhase.FOLLOW and message.term == state.promised.number
+ is_expected = state.phase is not ProposerPhase.FOLLOW

more-accepted-than-proven: paxos.acceptor:handle_accept
- _send_accepted(state, message, proven)
+ _send_accepted(state, message, state.log.last_index)

seal-not-waited-for: paxos.proposer:_check_can_propose
- if state.seal_index > state.cursor.applied_index:
+ if False:

older-snapshot-installed: paxos.acceptor:install_snapshot
- if state.log.matches(EntryId(received.term, received.index)):
+ if False:

members-of-an-installed-snapshot-ignored: paxos.acceptor:install_snapshot
-     state.tracker.restore(received.configuration, state.log.last_index)

read-before-the-first-decision-of-a-ballot: paxos.linearizable_reads:release_early_reads
- if not state.early_reads or state.log.term_at(index) != state.promised.number:
+ if not state.early_reads:

read-without-a-confirmation: raft.state:ReadQueue.take_confirmed
- newly = voters.committed_index(self._acked) - self._confirmed_count
+ newly = len(self)

ballot-given-up-never: paxos.message_dispatch:_tick_proposer
- state.step_down(PhaseChangeCause.STALLED)
+ pass
"""

_STORAGE = r"""
no-sync: storage.durable_log:LogFiles._write_batch
-         self._disk.sync(self._name)

failed-sync-retried: storage.durable_log:LogFiles._write_batch
-         self._disk.sync(self._name)
+         try:
+             self._disk.sync(self._name)
+         except StorageFailed:
+             pass

torn-tail-taken-for-damage: storage.segments:_measure_torn_tail
-     written = len(data[offset:].rstrip(b"\0"))
+     written = len(data[offset:].rstrip(b"\0"))
+     if written:
+         raise _corruption_error(name, offset, str(damage))

damage-taken-for-a-torn-tail: storage.segments:_measure_torn_tail
- raise _corruption_error(name, offset, f"{damage}, but the later batch {later} is intact")
+ return written

hard-state-not-repeated-in-a-new-segment: storage.durable_log:LogFiles._write_head
-             self._hard_state,

segment-dropped-with-entries-still-needed: storage.durable_log:LogFiles._drop_segments
- if self._last_indices[name] <= base.index]
+ if self._last_indices[name] <= base.index + 3]

snapshot-name-not-synced: storage.segments:SnapshotStore.save
-         disk.sync_directory()

log-reset-before-the-snapshot-is-durable: storage.durable_log:DurableLog._install
-         self._snapshots.save(received)
-         base = LogBase(received.index, received.term, LogBaseKind.RESET)
-         state = () if hard_state is None else (hard_state,)
-         self._files.write((base, *request.entries, *state))
+         base = LogBase(received.index, received.term, LogBaseKind.RESET)
+         state = () if hard_state is None else (hard_state,)
+         self._files.write((base, *request.entries, *state))
+         self._snapshots.save(received)

log-compacted-above-the-snapshot: storage.durable_log:DurableLog.compaction_to
- index = min(index, self.newest_snapshot.index, self.last_index)
+ index = self.last_index

replaced-entries-come-back: raft.log:InMemoryEntries.put
-         del self._entries[new[0].index - self.first_index :]
-         self._entries.extend(new)
+         position = new[0].index - self.first_index
+         self._entries[position : position + len(new)] = new

promises-sent-before-the-write: testing.simulator.replica:SimulatedReplica._begin_ready
-             self._crash_if_armed(CrashPoint.BEFORE_WRITE)
+             self._send(ready.messages_after_persist)
+             self._crash_if_armed(CrashPoint.BEFORE_WRITE)

machine-behind-its-snapshot: testing.simulator.replica:SimulatedReplica.persist
-                 self.machine.restore(request.raft_snapshot)
"""


def _parse_mutations(engine: str, differences: str) -> Iterator[tuple[str, Mutation]]:
    for difference in differences.strip().split("\n\n"):
        head, *lines = difference.split("\n")
        name, function = head.split(": ")
        before = "\n".join(line[2:] for line in lines if line.startswith("-"))
        after = "\n".join(line[2:] for line in lines if line.startswith("+"))
        yield name, Mutation(name, engine, function, before if after else f"{before}\n", after)


KNOWN_BUGS: dict[str, Mutation] = {
    **dict(_parse_mutations("raft", _RAFT)),
    **dict(_parse_mutations("paxos", _PAXOS)),
    **dict(_parse_mutations("storage", _STORAGE)),
}
"""The deliberate bugs that can be injected to test the simulator, by name."""
