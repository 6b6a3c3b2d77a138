"""Shrinks the engine's queues, caches, chunks and batches, so that a few records fill them.

A capacity is a constant, named by the module that reads it. Results must not depend on it.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from importlib import import_module
from random import Random

from simulation.workers.model import Plan, Restart

_COUNTS = {
    "columns.aggregate_input_extraction": "FEW_RECORDS_MAX",
    "columns.session_aggregation": "FEW_RECORDS_MAX UNFOLDED_RECORDS_MAX CACHED_KEYS_MAX",
    "columns.windowed_aggregation": "FEW_RECORDS_MAX UNFOLDED_RECORDS_MAX CACHED_WINDOW_ROWS_MAX",
    "decisions.error_policy": "CAREFUL_RECORDS_MAX",
    "decisions.event_time.sliding_windows": "VALUES_MAX",
    "decisions.key_sightings": "REMEMBERED_KEYS_MIN PUBLISHED_KEYS_MAX",
    "engine.adapter.joins": "_PAIRS_PER_TURN",
    "engine.adapter.repartition": "_RECORDS_PER_TURN",
    "engine.adapter.stream": "_RECORDS_PER_TIME_CHECK",
    "engine.metadata.cross_version_dead_letters": "_FAILURES_PER_RECORD",
    "engine.delivery.outbox_dead_letters": "OUTBOX_UNTOLD_MAX",
    "engine.delivery.outbox_applier": "OUTBOX_POLL_RECORDS",
    "engine.delivery.sighting_check": "EXCHANGES_MAX",
    "engine.event_time.callback_order_warnings": "_KEYS_MAX",
    "engine.punctuation.punctuation": "_CONCURRENT_EVERY",
    "engine.event_time.session_alarms": "ALARM_BYTES_MAX",
    "engine.event_time.timer_queues": "_SCAN_KEYS",
    "engine.punctuation.window_closing": "EXPIRED_ROWS_PER_EPOCH",
    "engine.event_time.windowed_table": "_CACHED_PANES_MAX",
    "engine.execution.reader_lockstep": "PIECE_RECORDS_MAX",
    "engine.joins.foreign_key_join": "_PENDING_KEYS_MAX RESPONSE_BYTES_MAX _CACHED_LOCATIONS_MAX",
    "engine.joins.join_buffer": "_ROWS_MAX _ROWS_BYTES_MAX _CACHED_PLANS_MAX _CACHE_BYTES_MAX "
    "_CACHED_SEGMENTS_MAX JOINED_ROWS_PER_EPOCH",
    "engine.joins.table_join": "BACKFILL_ROWS_MAX",
    "engine.output.pending_sends": "_SENDS_PER_TURN",
    "engine.ordering.own_sources": "_LOOK_AHEAD_RECORDS_MAX",
    "engine.output.sender": "_SINGLE_SENDS_MAX",
    "engine.stores.global_table_replica": "REPLICA_ROWS_CACHED_MAX",
    "engine.stores.table_partition": "_PREFETCH_MIN _PREFETCH_MAX CACHED_CELLS_MAX",
    "engine.stores.window_expiry": "_EXTRA_BYTES_MAX _RANGE_ROWS_MIN EXPIRED_ROWS_PER_EPOCH",
    "engine.tables.set_table": "_LARGE_SET_MEMBERS",
    "engine.tables.stream_join_table": "_RECORDS_PER_STEP _PAIRS_PER_STEP",
    "engine.tables.versioned_table": "_CACHE_BYTES_MAX",
    "engine.tasks.table_backfill": "RESTORE_POLL_RECORDS STEP_RECORDS_MAX",
    "engine.tasks.task_manager": "DEFERRED_LAG_MIN",
    "engine.tasks.standby_stores": "WARM_LAG_MAX",
    "engine.stores.changelog_follower": "RESTORE_POLL_RECORDS",
    "engine.upgrade.table_copier": "EPOCH_RECORDS_MAX",
    "kafka.changelog_reader": "_CHUNK",
    "kafka.producer": "_BUFFERED_MAX",
    "state.restore": "RESTORE_CHUNK_RECORDS RESTORE_CHUNK_BYTES",
    "state.task_store": "RESTORE_CHUNK_RECORDS",
    "state.ttl_index": "_BLOCK_KEYS_MAX",
}

CAPACITIES = {
    **{f"{module}.{name}": (1, 2, 3) for module in _COUNTS for name in _COUNTS[module].split()},
    "decisions.commit.sink_commit_history.CHECKPOINTS_MAX": (4, 6),
    "decisions.event_time.session_windows.ENTRIES_MAX": (2, 3),
    "decisions.event_time.versioned_values.ENTRIES_MAX": (2, 3),
    "engine.ordering.merge_heads._ASKED_INPUTS_MAX": (1,),
    "engine.stores.equal_key_lookup._KEYS_SURVEYED": (2, 3),
    "engine.stores.window_expiry._LOOKAHEAD_MS": (1, 10_000_000),
    # The memory budget is a setting with a minimum, so entries count as huge instead.
    "engine.stores.table_partition._CELL_BYTES": (30_000_000, 200_000_000),
    "engine.joins.restored_join_records._CACHED_KEYS_MAX": (1, 2, 3),
    "engine.watermarks.idle_mode._IDLE_AFTER_S": (0, 1),
    "engine.watermarks.idle_mode._NOTICE_AFTER_S": (1, 2),
    # Processing takes no virtual time, so only a negative turn ends within a run.
    "engine.adapter.stream.TURN_S": (-1,),
    "kafka.backpressure._RECORD_BYTES_MIN": (1_000_000, 8_000_000),
}
"""The values that a seed may give to each capacity."""

SMALL_COMMAND_CAPACITIES = (
    ("operate.state.changelog_writer.TRANSACTION_ROWS_MAX", 5),
    ("operate.state.scratch_store._MEMORY_BYTES", 500),
    ("operate.state.scratch_store._BLOCK_BYTES", 400),
    ("operate.state.scratch_store._MERGED_SPILLS_MAX", 2),
)
"""These make commands spill a few rows to disk, and write them in several transactions."""

SHORT_TURNS = (
    ("kafka.fetch_rotation._TURN_MS", 0),
    ("kafka.fetch_rotation._TURN_VOLUME", 1e-9),
    ("kafka.fetch_rotation._BACKLOG_BYTES", 0),
    ("kafka.fetch_rotation._PATIENCE_S", 0.02),
)
"""These make partitions take turns after every poll."""

SHORT_COLLECTIONS = (
    ("engine.stores.held_values.LONG_ITEMS", 1),
    ("engine.stores.appended_values.LONG_ITEMS", 1),
)
"""These let agents add to a list of any length without decoding it."""

_FEW_RECORDS = [path for path in CAPACITIES if path.endswith(".FEW_RECORDS_MAX")]
"""These modules must agree on when a column is a list instead of an Arrow array."""


def with_small_capacities(rng: Random, plan: Plan) -> Plan:
    """Return a plan in which none, some or most of the capacities are small."""
    share = rng.choice((0, 0.3, 0.3, 0.8))
    drawn = [(name, rng.choice(each)) for name, each in CAPACITIES.items() if rng.random() < share]
    queue = rng.choice((3, 8, 20)) if rng.random() < share / 2 else None
    if plan.restart is Restart.ADD_JOIN:  # Such plans are too rare to leave this to chance.
        drawn.append(("engine.joins.table_join.BACKFILL_ROWS_MAX", 1 + plan.seed % 2))
    if rng.random() < share / 2:
        drawn += SHORT_TURNS
    if share:
        drawn += SHORT_COLLECTIONS
    if rng.random() < share:
        budget = rng.choice(("64MiB", "300MiB", "512MiB"))
        plan = replace(plan, settings=plan.settings | {"memory_budget_bytes": budget})
    return replace(plan, capacities=tuple(drawn), producer_queue=queue)


@contextmanager
def override_capacities(capacities: Iterable[tuple[str, int]]) -> Generator[None]:
    values = dict(capacities)
    if shared := [values[path] for path in _FEW_RECORDS if path in values]:
        values |= dict.fromkeys(_FEW_RECORDS, max(shared))
    with ExitStack() as stack:
        for path, value in values.items():
            name, _, constant = path.rpartition(".")
            module = import_module(f"onceflow.{name}")
            stack.callback(setattr, module, constant, getattr(module, constant))
            setattr(module, constant, value)
        yield
