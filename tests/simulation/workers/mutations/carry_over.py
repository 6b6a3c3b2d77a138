"""Edits that bring back an optimization of version 0.1, in which five faults were found.

A commit did not wait for a record in flight that had had no effects yet. It left the record to the
next epoch, and suspended its agent meanwhile. The engine no longer does this, so there are no fixes
to revert. `CARRY_OVER` is a small version of the optimization with all five faults corrected, and
each of the mutations in `past_faults` removes one correction from it.
"""

from __future__ import annotations

from simulation.workers.mutations.source import Edit

GATE = "engine.execution.gate"
CURSOR = "engine.execution.cursor"
DRIVER = "engine.commit.epoch_driver"
AGENT = "engine.adapter.agent"
STREAM = "engine.adapter.stream"
FAILURES = "engine.failures.failure_handler"

_FUNCTIONS = """
def carry_over(gate, with_rows):
    for cursor in gate.cursors:
        in_flight = [held for reader in cursor.readers if (held := reader.get_in_flight())]
        if cursor.in_progress != 1 or len(in_flight) != 1 or in_flight[0].culprits.records != 1:
            continue
        record, own = in_flight[0].record, in_flight[0].batch.partition
        if (
            not (cursor.collected or cursor.unacknowledged)
            and record.live is True
            and record.has_no_sends_or_writes
            and record not in with_rows
            and record.batch.attempt_id is gate.attempt_id
            and own in gate.partitions
            and not has_handled_later_record(cursor, own, record.offset)
            and not any(p != own and cursor.is_behind(p, at) for p, at in gate.limits.items())
        ):
            gate.carried[cursor] = record
            set_drain_limit(gate, own)
            if gate.limits.get(own) != record.offset:
                del gate.carried[cursor]
                set_drain_limit(gate, own)


@__import__("types").coroutine
def suspended_if_carried(running, gate):
    from onceflow.engine.execution.record_event import current_record

    async def run():
        await running

    steps, error = run(), None
    while True:
        try:
            awaited = steps.send(None) if error is None else steps.throw(error)
        except StopIteration:
            return
        try:
            error = yield awaited
        except GeneratorExit:
            steps.close()
            raise
        except BaseException as thrown:
            error = thrown
        while current_record() in gate.carried.values():
            try:
                yield from gate.opened.wait().__await__()
            except asyncio.CancelledError as thrown:
                error = thrown


"""

_WAIT = """\
        self.failures.on_commit_wait_started()
        try:
            await asyncio.wait_for(self.gate.wait_drained(), 0.05)
        except TimeoutError:
            sinks = self.work.participants
            with_rows = {row.record for name in sinks.handles for row in sinks.rows.get_rows(name)}
            if not self.work.may_run_user_callbacks():
                carry_over(self.gate, with_rows)
"""

_FORWARD = """\
            self._passive_started.set()

            async def forward():
                async for _ in self:
                    pass

            await suspended_if_carried(forward(), get_runtime(self.app).gate)
"""

_RUN_ACTOR = "(with_undo_log(coro, runtime.gate, undo_until_s) if undo_until_s else coro)"
_RUNTIME_IMPORT = "from onceflow.engine.runtime.runtime import "
_IMPORT = f"from onceflow.engine.execution.gate import suspended_if_carried\n{_RUNTIME_IMPORT}"

CARRY_OVER = (
    # The closing gate treats a carried record as unread.
    Edit(GATE, "def set_attempt_id(", _FUNCTIONS + "def set_attempt_id("),
    Edit(
        GATE,
        "self.closed = True\n        self.awaited_topics",
        "self.closed, self.carried, self.is_torn = True, {}, False\n        self.awaited_topics",
    ),
    Edit(
        CURSOR,
        "        if self.collected and (",
        "        record = self.gate.carried.get(self)\n"
        "        if record is not None and record.batch.partition == partition:\n"
        "            return record.offset\n"
        "        if self.collected and (",
    ),
    Edit(GATE, "if cursor.in_progress:", "if cursor.in_progress and cursor not in self.carried:"),
    Edit(DRIVER, "import set_attempt_id", "import carry_over, set_attempt_id"),
    Edit(DRIVER, "        self.failures.on_commit_wait_started()\n", _WAIT),
    Edit(DRIVER, "any(cursor.in_progress for cursor in gate.cursors)", "False"),
    Edit(
        GATE,
        "        self.closed_cursor_offsets = {}\n",
        "        self.closed_cursor_offsets, self.carried = {}, {}\n",
    ),
    Edit(
        CURSOR,
        "        self.in_progress = 0\n",
        "        self.in_progress, self.gate.carried, self.gate.is_torn = 0, {}, False\n",
    ),
    # Its agent is suspended until the gate opens.
    Edit(AGENT, _RUNTIME_IMPORT, _IMPORT),
    Edit(AGENT, _RUN_ACTOR, f"suspended_if_carried({_RUN_ACTOR}, runtime.gate)"),
    Edit(STREAM, _RUNTIME_IMPORT, _IMPORT),
    Edit(
        STREAM,
        "            self._passive_started.set()\n"
        "            async for _ in self:\n"
        "                pass\n",
        _FORWARD,
    ),
    # The next epoch is aborted if the record had an effect anyway, or the assignment changed.
    Edit("engine.stores.table_base", "or gate.undo", "or gate.undo or gate.carried"),
    Edit("engine.output.send_grant", "or gate.undo", "or gate.undo or gate.carried"),
    Edit(
        "engine.execution.side_effect_guard",
        "    if gate.is_committing or (\n",
        "    if record in gate.carried.values():\n"
        "        gate.is_torn = True\n"
        '        raise StaleAttempt(f"{kind} {name} happened during a commit.")\n'
        "    if gate.is_committing or (\n",
    ),
    Edit(
        GATE,
        "        return\n    gate.attempt_id = attempt_id\n",
        "        return\n    gate.attempt_id = attempt_id\n"
        "    gate.is_torn |= bool(gate.carried)\n",
    ),
    Edit(
        FAILURES,
        " if self.gate.rejected is not None:",
        " if self.gate.is_torn:\n            return\n        if self.gate.rejected is not None:",
    ),
    Edit(
        DRIVER,
        "if self.upgrade_listener.take_rewind_request():",
        "if self.upgrade_listener.take_rewind_request() or self.gate.is_torn:",
    ),
)

ROWS_ARE_NO_EFFECT = Edit(GATE, "and record not in with_rows", "")
CALLBACKS_RUN = Edit(DRIVER, "if not self.work.may_run_user_callbacks():", "if True:")
CANCELLED_AGENT_RUNS = Edit(
    GATE,
    "while current_record() in gate.carried",
    "while not error and current_record() in gate.carried",
)
FORWARDER_RUNS = Edit(
    STREAM, "suspended_if_carried(forward(), get_runtime(self.app).gate)", "forward()"
)
REJECTED_EFFECT_IS_FATAL = Edit(FAILURES, "if self.gate.is_torn:", "if False:")
