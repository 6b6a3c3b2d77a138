"""The startup options of a node.

A value is an option only if it differs between installations. Fixed limits are in ``limits``. This
module must not import anything that does I/O.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path

from onceflow_consensus.errors import InvalidOptions
from onceflow_consensus.limits import ELECTION_TICKS, HEARTBEAT_TICKS, TICK_MS
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.options import RaftOptions, StorageMode
from onceflow_consensus.replica import Engine
from onceflow_consensus.transport.addresses import MemberAddresses, TlsFiles


class Start(Enum):
    """Selects how a node with an empty data directory starts: by founding or joining a cluster.

    FOUND creates a new cluster together with the other ``members``. JOIN waits to be added to an
    existing cluster. A node that already has data ignores this option and resumes.

    A node that has lost its directory must use JOIN with a new id. With FOUND, it would forget its
    earlier votes and acknowledgements.
    """

    FOUND = "found"
    JOIN = "join"


@dataclass(frozen=True, slots=True)
class ClusterTimingOptions:
    """Timing parameters, which must be the same on all nodes.

    Fields:
        tick_ms: the length of a tick.
        election_ticks: the minimum election timeout. A random part of up to the same length is
            added.
        heartbeat_ticks: ticks between heartbeats.
    """

    tick_ms: int = TICK_MS
    election_ticks: int = ELECTION_TICKS
    heartbeat_ticks: int = HEARTBEAT_TICKS


@dataclass(frozen=True, slots=True)
class ServerOptions:
    """The options of one node of a cluster.

    Fields:
        peer_id: the node's id. It must never be reused, even after the node's removal.
        cluster_id: the name of the cluster. Peers and clients with another name are rejected.
        directory: the data directory, which no other node may use.
        listen: the listen addresses for peers and clients. Port 0 picks a free port.
        members: the addresses of the nodes. To found a cluster, list the initial voters. To
            join one, list this node and the nodes that may contact it. If the replicated
            state has an address for a node, that address takes precedence.
        start: whether a node with an empty directory founds or joins a cluster; see
            ``Start``.
        engine: the consensus protocol, which must be the same on all nodes.
        timing: see ``ClusterTimingOptions``.
        peer_tls, client_tls: files for mutual TLS; None disables TLS.
        client_token: the token that clients must present; empty if none is required.
        snapshot_log_bytes: the log growth that triggers a snapshot; None for the default.
        accepts_peers: False for a node that stays alone. It then rejects every peer, because
            without ``peer_tls`` anyone could claim to be one.
    """

    peer_id: PeerId
    cluster_id: str
    directory: Path
    listen: MemberAddresses
    members: Mapping[PeerId, MemberAddresses]
    start: Start = Start.FOUND
    engine: Engine = Engine.RAFT
    timing: ClusterTimingOptions = field(default_factory=ClusterTimingOptions)
    peer_tls: TlsFiles | None = None
    client_tls: TlsFiles | None = None
    client_token: str = field(default="", repr=False)
    snapshot_log_bytes: int | None = None
    accepts_peers: bool = True

    def __post_init__(self) -> None:
        """Validate the options."""
        if not self.cluster_id:
            raise InvalidOptions("cluster_id is empty; give the cluster a name")
        if self.start is Start.FOUND and self.peer_id not in self.members:
            raise InvalidOptions(
                f"node {self.peer_id} is not among the initial members {sorted(self.members)} of "
                "the cluster; fix the list, or make the node join the existing cluster"
            )
        self.engine_options()

    def engine_options(self) -> RaftOptions:
        return RaftOptions(
            peer_id=self.peer_id,
            election_ticks=self.timing.election_ticks,
            heartbeat_ticks=self.timing.heartbeat_ticks,
            storage=StorageMode.MESSAGES,
            forward_proposals=False,
        )
