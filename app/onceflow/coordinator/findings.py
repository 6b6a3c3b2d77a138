"""The findings that the transaction log records. Their numbers are part of its wire format.

They are apart from `messages`, which a worker without a coordinator does not import.
"""

from __future__ import annotations

from enum import IntEnum


class Finding(IntEnum):
    """The ways in which a sink can disagree with Kafka about the outcome of a transaction."""

    BRANCH_MISSING = 1
    """Kafka committed the transaction, but the sink shows it as neither prepared nor committed.

    The transaction's rows may be lost.
    """
    ROW_BEHIND = 2
    """The sink has lost commits, so it is behind Kafka.

    The sink and Kafka each record the last committed transaction, and the sink's is older.
    """
    ROW_AHEAD = 3
    """Kafka has lost commits, so the sink is ahead of Kafka.

    The sink and Kafka each record the last committed transaction, and Kafka's is older.
    """
    FORCED_COMMIT = 4
    """An operator forced a sink to commit a prepared transaction.

    The evidence in Kafka or in the coordinator's log did not support a commit.
    """
    FORCED_ABORT = 5
    """An operator forced a sink to roll back a prepared transaction.

    The evidence in Kafka or in the coordinator's log did not support a rollback.
    """
    OTHER = 6
