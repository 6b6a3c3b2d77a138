"""Faults that released versions had. Most of these mutations revert the fix."""

from __future__ import annotations

from simulation.workers.mutations import carry_over
from simulation.workers.mutations.carry_over import CARRY_OVER, CURSOR, DRIVER
from simulation.workers.mutations.source import Edit, Mutation

PUNCTUATION = "engine.punctuation.punctuation"

_RETRIES_COUNT_AS_CRASHES = Edit(
    "decisions.error_policy",
    "may_kill = _ANY_AGENT in suspect.attempts and",
    "may_kill = suspect.records == 1 and",
)

_CARRIED_RECORDS = (
    Mutation(
        "row-before-await",
        "A record that has yielded a row is carried over, so its row is committed twice.",
        *CARRY_OVER,
        carry_over.ROWS_ARE_NO_EFFECT,
    ),
    Mutation(
        "timeout-during-commit",
        "An agent times out during a commit. The dead letter of its carried record is rejected, "
        "and the record is finished anyway.",
        *CARRY_OVER,
        carry_over.CANCELLED_AGENT_RUNS,
        Edit(
            "engine.output.sender",
            "            admit_send_or_write(self.gate, None, SEND, topic)\n",
            "            if self.gate.is_committing:\n                return False\n",
        ),
    ),
    Mutation(
        "fallback-during-commit",
        "An agent catches a timeout during a commit. The next effect of its carried record is "
        "rejected, and the worker exits.",
        *CARRY_OVER,
        carry_over.CANCELLED_AGENT_RUNS,
        carry_over.REJECTED_EFFECT_IS_FATAL,
    ),
    Mutation(
        "slow-group-by-key",
        "The key function of group_by() returns during a commit. Forwarding its carried record is "
        "rejected, and the worker exits.",
        *CARRY_OVER,
        carry_over.FORWARDER_RUNS,
        carry_over.REJECTED_EFFECT_IS_FATAL,
    ),
    Mutation(
        "timer-inside-record",
        "A callback runs between the read and the write of a carried record; an update is lost.",
        *CARRY_OVER,
        carry_over.CALLBACKS_RUN,
    ),
)

_FAILING_RECORDS = (
    Mutation(
        "stop-counts-as-crash",
        'After on_error="stop", the corrected agent never gets the record.',
        _RETRIES_COUNT_AS_CRASHES,
        Edit(
            "decisions.commit.state_machine",
            "self._stop_worker_after_record_failure(self._stop_message)",
            "self._fail_worker(self._stop_message, exit_code=1)",
        ),
    ),
    Mutation(
        "kill-during-retry",
        "A kill during one agent's isolated retry dead-letters the record for another agent.",
        _RETRIES_COUNT_AS_CRASHES,
    ),
    Mutation(
        "filter-before-take",
        "The current record of filter().take() is a filtered one, so the agent's effects fail.",
        Edit(
            "engine.adapter.stream_take",
            "current_event_ref.set(CurrentRecordWeakRef(events[-1]))",
            "pass",
        ),
    ),
    Mutation(
        "shared-sink-blames-other-agent",
        "A sink that two agents share rejects a row without naming it; the last agent is blamed.",
        Edit("engine.delivery.two_phase_commit", "if not rejected and (", "if False and ("),
        scenario="shared_sink_rejects_rows",
    ),
    Mutation(
        "retry-of-overtaken-record",
        "With concurrency above 1, an epoch ends before a record that awaits its retry, but has "
        "the effects of later records.",
        Edit(
            "engine.failures.skip_without_abort",
            "and not has_handled_later_record(record.channel.cursor, partition, record.offset)",
            "",
        ),
    ),
    Mutation(
        "overtaken-batch-given-back",
        "With concurrency above 1, an epoch ends before the rest of a failed batch, but has the "
        "effects of later records.",
        Edit("engine.failures.skip_without_abort", "is_alone and is_last and", "is_alone and"),
    ),
    Mutation(
        "dead-letter-ahead-of-take",
        "A dead letter is committed before the records that take() has collected, and so without "
        "its offset.",
        Edit(CURSOR, "        self.taken[batch.partition] = batch.next_offset\n", ""),
    ),
)

_EVENT_TIME = (
    Mutation(
        "timers-only-at-commits",
        "In a backlog, a later record cancels a timer that was already due.",
        Edit("engine.runtime.runtime", "punctuator if punctuator.is_needed else None", "None"),
    ),
    Mutation(
        "timers-wait-for-take",
        "Another agent's take() holds the watermark back, so a record cancels a timer that is due.",
        Edit(PUNCTUATION, "if len(schedule.readers) > 1 and", "if False and"),
    ),
    Mutation(
        "shared-window-advances",
        "A record is late for only one of two agents that write the same window.",
        Edit(PUNCTUATION, "(has_timers_or_ttl(table) or not has_shared)", "True"),
    ),
    Mutation(
        "nameless-until-it-reads",
        "An agent that awaits before its loop misses a pause.",
        Edit("engine.adapter.agent", "stream.channel.set_owner(self.name)", "pass"),
        scenario="pause_during_set_up",
    ),
    Mutation(
        "joins-before-set-up",
        "A stream that an agent opens after an await misses the records of a backlog.",
        Edit("engine.adapter.consumer", "await runtime.set_up.wait_before_joining()", "pass"),
        scenario="stream_opened_after_a_short_set_up",
    ),
    Mutation(
        "watermark-without-repartition",
        "Windows close by the input's watermark until the repartition topic has joined the task.",
        Edit(
            "engine.watermarks.task_watermarks",
            "self._graph.awaits_repartition(table, topics)",
            "False",
        ),
        scenario="windows_wait_for_a_late_repartition",
    ),
    Mutation(
        "old-assignment-for-new-topic",
        "A static member accepts an assignment that lacks the topic that it has just added.",
        Edit("engine.commit.group_membership", "not _filter_by_topics(assigned, added)", "False"),
        scenario="outage_during_late_subscription",
    ),
    Mutation(
        "no-lockstep-while-a-record-fails",
        "While any record is retried, a fast agent gets so far ahead that every commit times out.",
        Edit(
            "engine.failures.poison_pill_search",
            "return partition in self.policy.partitions_with_failing_records",
            "return self.is_needed",
        ),
        scenario="slow_reader_next_to_a_failing_record",
    ),
    Mutation(
        "search-keeps-its-epoch-size",
        "A slow agent cannot read up to another agent's poison pill, so every commit times out.",
        Edit("engine.failures.failure_handler", "self.isolation.shrink_epochs()", "pass"),
        scenario="slow_reader_before_a_failed_batch",
    ),
    Mutation(
        "only-complete-tasks-open",
        "A takeover opens no store while a topic that was subscribed to late is not yet assigned.",
        Edit(
            "engine.tasks.task_manager",
            "if task not in self.open}",
            "if len(inputs) == [*self._context.topology.partition_counts.values()].count(task[0])}",
        ),
        scenario="takeover_during_late_subscription",
    ),
    Mutation(
        "callback-failure-is-fatal",
        "A callback that fails between two records is not retried, and the worker exits.",
        Edit(
            PUNCTUATION, "self.failures.on_epoch_results_failed(error)", "self.context.fail(error)"
        ),
    ),
    Mutation(
        "due-windows-wait",
        "Windows that an epoch had no time for wait for the idle interval.",
        Edit(
            "engine.commit.open_epoch_effects",
            "return not context.is_event_time_frozen and (",
            "return False and (",
        ),
        Edit(DRIVER, "or any(task.has_marked_due for task in self.work.tasks.open.values())", ""),
    ),
    Mutation(
        "chained-windows-late",
        "A downstream window closes while the upstream table still has results for it.",
        Edit(
            "decisions.event_time.watermark_propagation", "if snapshot.has_due_left:", "if False:"
        ),
    ),
    Mutation(
        "chained-windows-late-at-end",
        "A bounded run closes a downstream window together with the last upstream windows.",
        Edit(
            "engine.runtime.stop_at_end_of_input",
            "if not chained.has_downstream_tables or not awaited:",
            "if True:",
        ),
    ),
    Mutation(
        "empty-expiring-table",
        "After an abort has emptied a table with expires=, the worker commits endlessly.",
        Edit("engine.punctuation.window_closing", "part.expiry.backlog = False", "pass"),
    ),
)

_STRONG_READ = Mutation(
    "strong-read-metadata",
    "A strong read commits offset metadata that is not a commit marker, on which workers exit.",
    Edit("kafka.committed_offsets", "None, marker.encode()", "None, token_hex(8)"),
    Edit("kafka.committed_offsets", " if p.topic != group + POSITIONS_SUFFIX", ""),
    Edit(
        "engine.queries.strong_read_probe_partition", "if self._is_internal_allowed:", "if False:"
    ),
)

_STORE_ERRORS = (
    Mutation(
        "damaged-store-fails-record",
        "An agent's read of a damaged store counts as a failure of its record.",
        Edit("engine.stores.store_manager", "store.on_failure = self.on_store_failed", "pass"),
        Edit("engine.failures.error_origin", "StorageFailed, TaskCorrupted)", "StorageFailed)"),
    ),
)

_LOSS_DETECTION = "engine.delivery.sink_loss_detection"
_SINK_LOSSES = (
    Mutation(
        "takeover-forgets-sink-commits",
        "After a restart, a worker does not notice that a sink has lost its predecessor's rows.",
        Edit(
            _LOSS_DETECTION,
            "CommittedOffset(at.offset, markers[p].marker)",
            "CommittedOffset(at.offset, None)",
        ),
    ),
    Mutation(
        "prepare-hides-sink-loss",
        "A PREPARE that reconnects to a lagging replica moves the marker row past the lost rows.",
        Edit(_LOSS_DETECTION, "if self.find_loss().commits:", "if False:"),
        scenario="loss_during_prepare",
    ),
    Mutation(
        "scan-rolls-back-old-commit",
        "A committed transaction that a replica holds as prepared is taken for an orphan.",
        Edit("decisions.commit.prepared_txn_recovery", "not in read.recorded", "not in ()"),
        scenario="replica_has_old_commit_prepared",
    ),
)

MUTATIONS = (
    *_SINK_LOSSES,
    *_CARRIED_RECORDS,
    *_STORE_ERRORS,
    *_FAILING_RECORDS,
    *_EVENT_TIME,
    _STRONG_READ,
)
