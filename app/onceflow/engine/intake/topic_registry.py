"""Holds each topic's Schema Registry codecs and timestamp extractor."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from onceflow.engine.execution.timestamp_extraction import TimestampExtractor
    from onceflow.engine.intake.schema_prefetch import RegistryCodecs


@dataclass(frozen=True, eq=False)
class TopicRegistry:
    """The options of one application's topics, by topic name. Declaring a topic adds to it.

    Attributes:
        schema_topics: the codecs of the topics whose keys or values use Schema Registry schemas.
        time_extractors: the timestamp extractors; topics that use Kafka's timestamps have none.
    """

    schema_topics: dict[str, RegistryCodecs] = field(default_factory=dict)
    time_extractors: dict[str, TimestampExtractor] = field(default_factory=dict)
