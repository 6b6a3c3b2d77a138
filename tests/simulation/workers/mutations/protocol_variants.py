"""Broken variants of the commit protocol. Each breaks exactly-once, or delays the results."""

from __future__ import annotations

from simulation.workers.mutations.source import Edit, Mutation

EPOCHS = "decisions.commit.state_machine"
SELECTION = "decisions.commit.offset_selection"
BRANCHES = "decisions.commit.prepared_txn_recovery"
OWN_BRANCH = "decisions.commit.sink_txn_state"
DRIVER = "engine.commit.epoch_driver"
JOBS = "engine.commit.blocking_transaction_calls"
TWO_PHASE = "engine.delivery.two_phase_commit"
RESOLUTION = "engine.delivery.prepared_txn_resolution"

_UNKNOWN = "    return ev.CommitOutcome.UNKNOWN\n"
_OFFSETS = "[(p, at.offset, at.metadata) for p, at in effect.offsets.items()]"
_EXCLUDE_OWNERS = (
    "others -= find_owners_that_may_still_write(\n"
    "            check_response_type((yield ReadAllCommitMarkers()), "
    "AllCommitMarkersRead).markers\n"
    "        )"
)
_NO_SCAN = Edit(RESOLUTION, "        await resolve_orphaned_sink_txns(resolver)\n", "")

_TRANSACTIONS = (
    Mutation(
        "no-fencing",
        "A new owner does not fence the previous one.",
        Edit(RESOLUTION, "await asyncio.gather(*map(self._fence_transactional_id, ids))", "pass"),
    ),
    Mutation(
        "fresh-group-metadata",
        "A transaction carries the consumer's current group metadata, not that of its assignment.",
        Edit(
            "kafka.poll_thread",
            "self._run_iteration(consumer)",
            "self.consumer = consumer; self._run_iteration(consumer)",
        ),
        Edit(
            JOBS,
            "self.membership.group_metadata[effect.membership]",
            "self.membership.intake.poll.consumer.consumer_group_metadata()",
        ),
        scenario="zombie_sends_claim",
    ),
    Mutation(
        "unstable-offsets",
        "A new owner starts at offsets that an open transaction is about to replace.",
        Edit(
            "engine.commit.partition_takeover",
            "self._read_offsets(effect.partitions, OffsetReadConsistency.STABLE)",
            "self._read_offsets(effect.partitions, OffsetReadConsistency.LATEST)",
        ),
        scenario="zombie_commits_claim",
    ),
    Mutation(
        "unknown-is-aborted",
        "A commit with an unknown outcome is taken for an abort.",
        Edit(JOBS, _UNKNOWN, "    return ev.CommitOutcome.NOT_COMMITTED\n"),
        scenario="unknown_outcome",
    ),
    Mutation(
        "unknown-is-committed",
        "A commit with an unknown outcome is taken for a success.",
        Edit(JOBS, _UNKNOWN, "    return ev.CommitOutcome.COMMITTED\n"),
        scenario="unknown_outcome",
    ),
    Mutation(
        "spent-producer-reused",
        "A producer is used again although a duplicate of its EndTxn may still be in flight.",
        Edit(JOBS, "_outcome(result), result.is_producer_unusable", "_outcome(result), False"),
        scenario="late_duplicate_commit",
    ),
    Mutation(
        "markers-before-own-fence",
        "A worker reads the outcome of its commit before it fences its own producer.",
        Edit(
            JOBS,
            "        await self.clients.replace_unusable_producer()\n",
            "        asked = self.context.topology.subscribed_partitions, "
            "OffsetReadConsistency.LATEST\n"
            "        read = lambda: self.clients.read_offsets(*asked)\n"
            "        self.early = await self.clients.retry_transient_errors(read)\n"
            "        await self.clients.replace_unusable_producer()\n",
        ),
        Edit(
            JOBS,
            "ev.CommitMarkersRead(markers)",
            "ev.CommitMarkersRead({p: self.early[p] for p in markers})",
        ),
        scenario="unknown_outcome",
    ),
    Mutation(
        "commit-with-records-in-flight",
        "A commit includes the offsets of records that are not finished.",
        Edit("engine.execution.gate", "if cursor.in_progress:", "if False:"),
        Edit(DRIVER, "any(cursor.in_progress for cursor in gate.cursors)", "False"),
    ),
    Mutation(
        "turn-without-end",
        "Backlogs stay paused for a starved partition that cannot be read.",
        Edit("kafka.fetch_rotation", "now_s - self._progress_s > _PATIENCE_S", "False"),
        scenario="turn_of_a_blocked_partition",
    ),
    Mutation(
        "no-offsets",
        "A transaction carries no offsets.",
        Edit(JOBS, _OFFSETS, "[]"),
    ),
    Mutation(
        "only-moved-offsets",
        "A transaction omits the partitions whose offset has not moved.",
        Edit(
            JOBS,
            _OFFSETS,
            f"[e for e in {_OFFSETS} if self.inbox.machine.committed_offsets.get(e[0]) != e[1]]"
            f" or {_OFFSETS}",
        ),
    ),
    Mutation(
        "previous-changes-omitted",
        "A partial commit does not repeat the changes of its predecessor.",
        Edit(SELECTION, "self._changing | self._last_changed", "self._changing"),
        scenario="partial_commits_out_of_order",
    ),
    Mutation(
        "strong-read-by-marker-alone",
        "A strong read does not wait for a partial commit.",
        Edit("decisions.query_routing", "partial_epoch == current_epoch", "False"),
        scenario="strong_read_during_partial_commit",
    ),
    Mutation(
        "outcome-from-omitted-markers",
        "The outcome of a partial commit is read from partitions that it did not write.",
        Edit("decisions.commit.offset_tracking", "if partition not in pending.omitted", ""),
        scenario="unknown_partial_commits",
    ),
    Mutation(
        "partial-recommit",
        "A requested recommit omits the unchanged offsets.",
        Edit(EPOCHS, " or event.needs_all_offsets", ""),
        scenario="omitted_offsets_expire_first",
    ),
    Mutation(
        "no-rewind",
        "The records of an aborted epoch are not read again.",
        Edit(EPOCHS, "self.is_rewind_due = True", "pass"),
    ),
    Mutation(
        "aborted-attempt-writes",
        "A task of an aborted attempt has its effects in the next one.",
        Edit(
            "engine.execution.side_effect_guard",
            "not (record.live and record.batch.attempt_id is gate.attempt_id)",
            "not record.live",
        ),
    ),
    Mutation(
        "granted-effect-not-noted",
        "A record that fails after a granted write or send is retried without undoing it.",
        Edit("engine.stores.table_base", "record.has_effects = True", "pass"),
        Edit("engine.output.send_grant", "record.has_effects = True", "pass"),
    ),
    Mutation(
        "store-before-commit",
        "The state store is written before Kafka has decided, which breaks INV-STATE-1.",
        Edit(
            DRIVER, "self.paused = self", "self.transactions.work = self.work; self.paused = self"
        ),
        Edit(
            JOBS,
            "        crash(CrashPoint.BEFORE_COMMIT)\n",
            "        if (sealed := self.work.sealed) is not None:\n"
            "            sealed.attach_changelog_offsets()\n"
            "            self.work.tasks.apply(sealed, self.inbox.machine.committed_offsets)\n"
            "        crash(CrashPoint.BEFORE_COMMIT)\n",
        ),
        Edit("engine.commit.open_epoch_effects", "self.tasks.apply(sealed, held)", "pass"),
        scenario="kill_at_each_step",
    ),
)

_SINKS = (
    Mutation(
        "commit-before-prepare",
        "Kafka commits while the sinks are still preparing.",
        Edit(
            DRIVER,
            "self.inbox.spawn(self.two_phase.prepare(effect))",
            "self.inbox.spawn(self.two_phase.prepare(effect))\n"
            "                self.inbox.post(ev.SinkTxnPrepared(effect.commit_epoch))",
        ),
        Edit(
            TWO_PHASE, "            self.inbox.post(ev.SinkTxnPrepared(effect.commit_epoch))\n", ""
        ),
    ),
    Mutation(
        "marker-without-sink-epoch",
        "Commit markers do not name the last epoch with sink rows.",
        Edit("decisions.commit.offset_tracking", "pending.with_participants,", "NO_COMMIT_EPOCH,"),
        Edit("decisions.commit.offset_tracking", "pending.participants,", "(),"),
    ),
    Mutation(
        "any-epoch-as-sink-epoch",
        "The epoch of a marker is taken for the last one with sink rows.",
        Edit(BRANCHES, "{marker.with_participants}", "{marker.commit_epoch}"),
        scenario="kill_with_unfinished_rows",
    ),
    Mutation(
        "claim-before-resolving",
        "A new owner claims its partitions without resolving prepared transactions.",
        Edit(
            "decisions.commit.partition_takeover",
            "    found = yield from resolve_previous_sink_txns(",
            "    return {}\n    found = yield from resolve_previous_sink_txns(",
        ),
    ),
    Mutation(
        "prepare-over-unfinished",
        "An epoch is prepared while the previous one is still being committed in the sinks.",
        Edit(
            OWN_BRANCH,
            "self.phase, self.last_committed = SinkTxnPhase.FINISHING,",
            "self.phase, self.last_committed = SinkTxnPhase.NONE,",
        ),
        Edit(
            EPOCHS,
            "self.branch.on_sink_txn_ended(event.commit_epoch, SinkTxnPhase.FINISHING)\n"
            "        return self._continue_after_sink_txn_ended()",
            "return []",
        ),
    ),
    Mutation(
        "no-rollback",
        "The prepared transaction of an aborted epoch is never rolled back.",
        Edit(
            OWN_BRANCH,
            "SinkTxnPhase.ROLLING_BACK\n        return [fx.RollBackSinkTxn(self.number)]",
            "SinkTxnPhase.NONE\n        return []",
        ),
        _NO_SCAN,
        scenario="prepare_response_lost",
    ),
    Mutation(
        "no-sink-fencing",
        "A new owner does not raise the marker row of the previous one.",
        Edit(RESOLUTION, "await self.participants.fence_in_sinks(incarnations)", "pass"),
    ),
    Mutation(
        "continues-after-lost-partition",
        "A worker with sinks continues after it has lost a partition without releasing it.",
        Edit(OWN_BRANCH, "self.left_unreleased and bool(self._participants)", "False"),
        scenario="partition_lost",
    ),
    Mutation(
        "missing-branch-is-done",
        "A prepared transaction that a sink has lost is taken for a committed one.",
        Edit(TWO_PHASE, "        if missing:\n", "        if False:\n"),
        Edit(
            "engine.delivery.sink_loss_detection",
            "return row is not None and row.commit_epoch >= commit.commit_epoch",
            "return True",
        ),
        Edit(BRANCHES, "if sink_epoch < branch.commit_epoch:", "if False:"),
        Edit(BRANCHES, "if sink_epoch < expected:", "if False:"),
        scenario="sink_loses_rows",
    ),
    Mutation(
        "no-scan",
        "Prepared transactions that no takeover finds remain forever.",
        _NO_SCAN,
        scenario="scan_finds_orphan",
    ),
    Mutation(
        "scan-of-living-owners",
        "The scan rolls back the prepared transactions of living owners, without fencing them.",
        Edit(RESOLUTION, "event = await _omit_other_owners(resolver, listed)", "pass"),
        Edit(BRANCHES, _EXCLUDE_OWNERS, "pass"),
        Edit(
            BRANCHES,
            "check_response_type((yield FenceIncarnations(others)), IncarnationsFenced)",
            "pass",
        ),
        Edit(BRANCHES, "at[1].incarnation not in owners and ", ""),
        scenario="scan_during_commit",
    ),
    Mutation(
        "scan-by-old-markers",
        "The scan decides by the markers that it read before its fence.",
        Edit(
            BRANCHES,
            _EXCLUDE_OWNERS,
            "markers = check_response_type((yield ReadAllCommitMarkers()), "
            "AllCommitMarkersRead).markers\n"
            "        others -= find_owners_that_may_still_write(markers)",
        ),
        Edit(
            BRANCHES,
            "read = check_response_type((yield ReadAllCommitMarkers()), AllCommitMarkersRead)",
            "read = AllCommitMarkersRead(markers)",
        ),
        scenario="scan_during_claim",
    ),
)

_SHORTCUTS = (
    Mutation(
        "keys-shift-after-malformed-record",
        "group_by reads on past a malformed record, so records get the keys of their successors.",
        Edit(
            "engine.adapter.repartition",
            "with the record's event\n                break\n",
            "with the record's event\n                continue\n",
        ),
    ),
)

_DELAYS = (
    Mutation(
        "backoff-in-seconds",
        "retry_backoff_ms is taken for seconds. All results are right, but late.",
        Edit(
            "engine.failures.failure_options",
            "backoff_s=backoff_ms / 1000,",
            "backoff_s=backoff_ms,",
        ),
    ),
)

MUTATIONS = (*_TRANSACTIONS, *_SINKS, *_SHORTCUTS, *_DELAYS)
