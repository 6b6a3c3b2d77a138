"""Holds the per-topic options that the intake applies to fetched records."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from onceflow.engine.execution.timestamp_extraction import TopicTime
    from onceflow.engine.intake.schema_prefetch import Naming


@dataclass(frozen=True, eq=False)
class TopicRegistry:
    """The options of one application's topics, by topic name. Declaring a topic adds to it.

    Attributes:
        naming: the codecs of the topics whose keys or values use Schema Registry schemas.
        times: the timestamp extractors; topics that use Kafka's timestamps have none.
    """

    naming: dict[str, Naming] = field(default_factory=dict)
    times: dict[str, TopicTime] = field(default_factory=dict)
