"""Starts replicas that write a state trace."""

from __future__ import annotations

import time
from pathlib import Path

from onceflow_consensus.raft.log import StableLog
from onceflow_consensus.raft.messages import LogIndex
from onceflow_consensus.raft.options import RaftOptions
from onceflow_consensus.replica import Engine, Replica
from onceflow_consensus.tracing.paxos import TracedPaxosNode
from onceflow_consensus.tracing.raft import TracedRaftNode
from onceflow_consensus.tracing.trace_line_builder import TraceWriter

_ENGINES = {Engine.RAFT: TracedRaftNode, Engine.PAXOS: TracedPaxosNode}

_NS = 1e-9


class TraceFile(TraceWriter):
    """A trace that is appended to a file, and flushed after each line.

    Each node writes its own file. Nodes on one machine share a clock, so their lines can be merged
    by ``ts``.
    """

    def __init__(self, path: Path) -> None:
        self._file = path.open("a", encoding="utf-8", buffering=1)
        super().__init__(self._file.write, lambda: time.time_ns() * _NS)

    def close(self) -> None:
        """Close the file."""
        self._file.close()


def start_traced_replica(
    engine: Engine,
    options: RaftOptions,
    stable: StableLog,
    trace: TraceWriter,
    *,
    applied_index: LogIndex = 0,
) -> Replica:
    """Start a replica that writes a state trace; otherwise like ``replica.start_replica``."""
    return _ENGINES[engine](options, stable, trace, applied_index=applied_index)
