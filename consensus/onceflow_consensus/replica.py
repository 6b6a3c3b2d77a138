"""The common interface of the Raft and Paxos engines, and a factory for them.

The server and the simulator drive the engines through this interface. They pass in ticks and
messages, and get back the work to do; see ``raft/node.py``. Log entries, hard state, snapshots and
configurations have the same types in both engines, so storage and state machines work with either
engine. Only the messages differ. ``PeerMessage`` lists the message fields that a transport may rely
on.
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
"""A Raft or Paxos message.

Code that supports both engines may rely on the fields ``to``, ``sender``, ``kind`` and ``term``. In
storage requests, it may also rely on ``entries``, ``vote``, ``commit_index``, ``raft_snapshot`` and
``responses``.

After sending a message with a ``raft_snapshot``, report the result to the engine; see
``PeerSendResult``.
"""

ReplicaReady = Ready[Message] | Ready[PaxosMessage]
"""A batch of work from a Raft or Paxos engine: what to write, send and apply.

See ``Ready`` in ``raft/ready.py``.
"""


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
