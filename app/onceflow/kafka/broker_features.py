"""Lists the optional broker features, and what stops working without each feature.

Workers and ``onceflow check`` take their warnings from this list, and a test compares the list with
the manual. The list covers the main Kafka APIs that onceflow uses beyond the APIs of an ordinary
transactional producer and consumer.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import NamedTuple


class ProtocolRequest(NamedTuple):
    """A Kafka API, with the minimum version of it that a broker feature requires."""

    name: str
    api_key: int
    version: int = 0


class BrokerFeature(Enum):
    """A feature that a Kafka-compatible service may lack, or that an ACL may deny.

    Attributes:
        request: The Kafka API that provides the feature.
        operation: The topic ACL that onceflow needs only for this feature, or None.
        consequence: A message that says what happens without the feature.
        action: A message that says what an operator can do about the missing feature.
    """

    TOPIC_IDS = (
        ProtocolRequest("Metadata", 3, 10),
        None,
        (
            "a topic that is deleted and recreated may go unnoticed, and records or state would "
            "then be lost without an error"
        ),
        (
            "upgrade the brokers, or run 'onceflow reset' whenever you recreate one of the "
            "application's topics"
        ),
    )
    DELETE_RECORDS = (
        ProtocolRequest("DeleteRecords", 21),
        "DELETE",
        (
            "processed records stay in outbox and repartition topics, which grow without limit; "
            "results are not affected"
        ),
        (
            "grant the Delete ACL on these topics if the brokers support DeleteRecords; otherwise "
            "monitor their size"
        ),
    )
    DESCRIBE_CONFIGS = (
        ProtocolRequest("DescribeConfigs", 32),
        "DESCRIBE_CONFIGS",
        (
            "workers cannot verify that retention and compaction keep the data of internal topics, "
            "and detect a record that exceeds a limit of its topic only when the broker rejects it"
        ),
        (
            "grant the DescribeConfigs ACL on the topics if the brokers support DescribeConfigs; "
            "otherwise compare their settings with 'onceflow topology MODULE:APP -o commands'"
        ),
    )
    ALTER_CONFIGS = (
        ProtocolRequest("IncrementalAlterConfigs", 44),
        "ALTER_CONFIGS",
        (
            "the setting state_history has no effect, so there is no state history for "
            "'onceflow replay', 'audit' and 'state --at'"
        ),
        (
            "give the topics the settings that 'onceflow topology MODULE:APP -o commands' prints, "
            "or grant the AlterConfigs ACL on them; if the service does not allow "
            "min.compaction.lag.ms, remove state_history"
        ),
    )
    DESCRIBE_GROUPS = (
        ProtocolRequest("DescribeGroups", 15),
        None,
        (
            "workers do not detect another program that runs with the same application id, the "
            "status page lists no workers, and commands that look up the group's members fail"
        ),
        (
            "give each program its own application id, and stop all workers before you deploy a "
            "version that reads other topics"
        ),
    )
    CREATE_TOPICS = (
        ProtocolRequest("CreateTopics", 19),
        None,
        "workers cannot create missing topics",
        "create the topics that 'onceflow topology MODULE:APP -o commands' prints",
    )
    CREATE_PARTITIONS = (
        ProtocolRequest("CreatePartitions", 37),
        None,
        "'onceflow rescale' cannot add partitions",
        "create the topics with enough partitions",
    )

    def __init__(
        self, request: ProtocolRequest, operation: str | None, consequence: str, action: str
    ) -> None:
        self.request = request
        self.operation = operation
        self.consequence = consequence
        self.action = action

    def is_missing(self, versions: Mapping[int, int]) -> bool:
        """Return whether the feature is missing, given the brokers' highest API versions."""
        return bool(versions) and versions.get(self.request.api_key, -1) < self.request.version


NO_TOPIC_IDS = "the brokers do not report topic ids (Metadata version 10, since Kafka 2.8)"

ACCEPT_NO_TOPIC_IDS = (
    "Upgrade the brokers. Or, if nobody recreates the application's topics without running "
    "'onceflow reset', accept the risk with topic_ids=optional (ONCEFLOW_TOPIC_IDS=optional). See "
    "'onceflow docs reference/kafka'."
)
