"""The interface that both engines share, and the factory that selects an engine.

Drivers (the server and the simulator) use only this interface: ticks and messages in, work out; see
``raft/node.py``. Log entries, hard state, snapshots and configurations have the same types in every
engine, so storage and state machines work with all of them. Messages are specific to each engine;
``PeerMessage`` describes the fields that a transport relies on.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Any

from onceflow_consensus.paxos.messages import PaxosMessage
from onceflow_consensus.paxos.node import PaxosNode
from onceflow_consensus.raft.log import StableLog
from onceflow_consensus.raft.messages import LogIndex, Message
from onceflow_consensus.raft.node import RaftNode
from onceflow_consensus.raft.options import RaftOptions
from onceflow_consensus.raft.ready import ConsensusEngine, Ready

PeerMessage = Message | PaxosMessage
"""A message of either engine.

A driver may rely on the common fields ``to``, ``sender``, ``kind`` and ``term``, and in messages to
the local threads also on ``entries``, ``vote``, ``commit_index``, ``raft_snapshot`` and
``responses``. It must report the result of sending any message that carries ``raft_snapshot``; see
``PeerSendResult``.
"""

ReplicaReady = Ready[Message] | Ready[PaxosMessage]
"""The work that a replica hands to its driver; see ``Ready`` in ``raft/ready.py``."""


Replica = ConsensusEngine[Any, Any]
"""A Raft or Paxos replica. ``raft/node.py`` shows how to use it."""


class Engine(Enum):
    """The consensus protocol, Raft or Paxos. The values are the names that users see.

    All replicas of a cluster must use the same protocol.
    """

    RAFT = "raft"
    PAXOS = "paxos"


_ENGINES: dict[Engine, Callable[..., Replica]] = {
    Engine.RAFT: RaftNode,
    Engine.PAXOS: PaxosNode,
}


def start_replica(
    engine: Engine, options: RaftOptions, stable: StableLog, *, applied_index: LogIndex = 0
) -> Replica:
    """Start or restart a replica from its durable log."""
    return _ENGINES[engine](options, stable, applied_index=applied_index)
