"""The package's main exceptions, grouped by how the caller should react.

    ConsensusError
    ├── InvalidOptions         the caller corrects the options; nothing was started
    ├── ProposalDropped        the proposal is not in the log; wait or go to the leader, then retry
    ├── ReadDropped            the read was not accepted; wait for a leader, then retry
    ├── MessageRefused         the message is not one a peer may send us; drop it
    ├── ConfChangeRefused      the change does not fit the present configuration; propose another
    ├── FrameRefused           a frame is damaged or too large; close the connection
    ├── RequestRefused         a node rejected the request permanently; correct it
    ├── SessionLost            the session ended; open another, find out what took effect
    ├── GroupUnreachable       no node responded in time; a command may still take effect
    ├── SnapshotUnreadable     the snapshot cannot be restored; use another snapshot
    └── StorageError           the replica's disk is unusable; never retried
        ├── StorageLocked      another process uses the directory; stop it, or name another one
        ├── StorageUnknown     not a log of a version we know; use the version that wrote it
        ├── StorageCorrupt     acknowledged data is damaged; rejoin empty as a learner
        └── StorageFailed      a write or a sync failed; the replica stops, the disk is checked
    InvariantViolation         a bug, or a log that lost what it had acknowledged: the replica stops

Messages say what happened, what it means for correctness, and what to do. The package logs nothing:
the code that handles an error reports it.
"""

from __future__ import annotations

from enum import Enum


class ConsensusError(Exception):
    """Base class of the errors that a caller can handle. It is never raised itself."""


class InvalidOptions(ConsensusError):  # noqa: N818 - named by what is wrong, as its siblings
    """An option or a combination of options is not allowed. Correct the options."""


class RequestDropReason(Enum):
    """Why a proposal or a read was dropped."""

    NO_LEADER = "this node knows of no leader"
    NOT_A_MEMBER = "the leader is no longer a member of the cluster"
    TRANSFERRING = "leadership is being transferred"
    FORWARDING_DISABLED = "this node is not the leader, and forwarding is disabled"
    UNCOMMITTED_BOUND = "too many proposed bytes are still uncommitted"
    READ_BOUND = "too many reads are waiting for confirmation"
    RECONFIGURING = "a membership change is in progress and must be applied first"


class ProposalDropped(ConsensusError):  # noqa: N818 - see above
    """A proposed entry was not added to the log. Retry later, or retry at the leader.

    The entry is certainly not in the log of this replica, so a retry is safe.
    """

    def __init__(self, reason: RequestDropReason) -> None:
        super().__init__(f"proposal dropped: {reason.value}; it is not in the log, so retry it")
        self.reason = reason


class ReadDropped(ConsensusError):  # noqa: N818 - see above
    """The consensus engine did not accept a linearizable read. Wait briefly, then retry."""

    def __init__(self, reason: RequestDropReason) -> None:
        super().__init__(f"read dropped: {reason.value}; nothing was read, so retry it")
        self.reason = reason


class MessageRefusalReason(Enum):
    """Why the Raft or Paxos engine rejected an incoming message."""

    LOCAL_KIND = "this message type is internal to a node"
    UNKNOWN_PEER = "the response comes from a peer outside the configuration"
    NOT_CONTIGUOUS = "its entries are not contiguous, or have a later term than the message"


class MessageRefused(ConsensusError):  # noqa: N818 - see above
    """The consensus engine rejected a message from another node.

    Drop the message. The sender retries if necessary.
    """

    def __init__(self, reason: MessageRefusalReason, kind: str, sender: int) -> None:
        super().__init__(f"{kind} from {sender} refused: {reason.value}; nothing changed")
        self.reason = reason


class ConfChangeRefusalReason(Enum):
    """The reason why a membership change is invalid for the current configuration."""

    ALREADY_JOINT = "the configuration is joint; leave it before entering another"
    ZERO_VOTERS = "a configuration without voters cannot become joint"
    NOT_JOINT = "the configuration is not joint, so there is nothing to leave"
    SIMPLE_WHILE_JOINT = "the configuration is joint; leave it before making a single change"
    NO_VOTERS_LEFT = "the change removes every voter, so nothing could be committed"
    TOO_MANY_VOTERS = "more than one voter changes; this is only safe through a joint configuration"


class ConfChangeRefused(ConsensusError):  # noqa: N818 - see above
    """A membership change is not valid for the cluster's current members.

    The change is not applied. Propose a valid change instead.

    If proposals are not validated, an invalid change can be committed to the log. The error
    is then raised when that log entry is applied. The application must skip the entry on every
    replica.
    """

    def __init__(self, refusal: ConfChangeRefusalReason) -> None:
        super().__init__(f"configuration change refused: {refusal.value}")
        self.refusal = refusal


class SnapshotUnreadable(ConsensusError):  # noqa: N818 - see above
    """A snapshot cannot be restored. The state is unchanged; use another snapshot.

    The snapshot is damaged or truncated, or was written by another state machine or another
    version.
    """

    def __init__(self, finding: str) -> None:
        super().__init__(
            f"the snapshot cannot be restored: {finding}; the state is unchanged. Use another "
            "snapshot, or the version of onceflow that wrote this one."
        )


class FrameRefused(ConsensusError):  # noqa: N818 - see above
    """A frame (a network message) is damaged, too large or malformed. Close the connection.

    No part of the frame was processed. Peers and clients resend any data that is still needed.
    """


class RequestRefused(ConsensusError):  # noqa: N818 - see above
    """A request was rejected, and a retry will not help. Correct the request.

    If a node sent a ``RefusalReason``, ``reason`` is its name. Otherwise ``reason`` is empty,
    for example if the client itself rejected a command as too large.
    """

    def __init__(self, detail: str, reason: str = "") -> None:
        super().__init__(f"{reason}: {detail}" if reason else detail)
        self.reason = reason


class SessionLost(ConsensusError):  # noqa: N818 - see above
    """The client's session ended, so its pending commands can no longer be retried safely.

    Reaction: open another session. It is unknown whether the pending commands took effect, so query
    the state before resubmitting them.
    """


class GroupUnreachable(ConsensusError):  # noqa: N818 - see above
    """No node of the cluster completed the request in time.

    Check the addresses and the nodes. A submitted command may still take effect, at most once.
    """


class StorageError(ConsensusError):
    """Base class of the errors from a replica's local disk. Only subclasses are raised."""


class StorageLocked(StorageError):  # noqa: N818 - see above
    """Another process has locked the data directory.

    Stop that process, or use another directory.
    """


class StorageUnknown(StorageError):  # noqa: N818 - see above
    """The files in the data directory have an unknown format or version.

    Use the software version that wrote the files.
    """


class StorageCorrupt(StorageError):  # noqa: N818 - see above
    """Data that the replica has acknowledged is damaged or missing on disk.

    Do not start from these files. Cutting off the damaged part could lose committed entries. The
    replica must rejoin with an empty directory, as a learner (non-voting member) that receives a
    snapshot.
    """


class StorageFailed(StorageError):  # noqa: N818 - see above
    """A disk write or sync failed. Stop the replica, check the disk, and restart.

    The operation is never retried. After a failed sync, the kernel may drop the data and still
    report success for the next sync.
    """


class InvariantViolation(Exception):  # noqa: N818 - see above
    """An internal consistency check failed, because of a bug or lost log data.

    This replica must stop. The other replicas continue.
    """


def invariant(condition: object, message: str, **numbers: object) -> None:
    """Raise ``InvariantViolation``, which stops the replica, if ``condition`` is false.

    ``message`` begins with the invariant's id, such as ``INV-RAFT-2: ...``.
    """
    if not condition:
        details = ", ".join(f"{name}={value!r}" for name, value in numbers.items())
        raise InvariantViolation(f"{message} ({details})" if details else message)
