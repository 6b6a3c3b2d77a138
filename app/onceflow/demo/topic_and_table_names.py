"""The demo application's topic and table names, for the code that drives and verifies it."""

from __future__ import annotations

from onceflow.ids import Partition

OLD_APP_ID = "flights"
"""The demo's application id before the upgrade. It is also the consumer group id."""

APP_ID = "flights-v2"
"""The application id after the upgrade."""

VERSION_VARIABLE = "ONCEFLOW_DEMO_VERSION"
"""The environment variable that selects a worker's version: 1 (the default) or 2."""

PARTITIONS = 4
"""The initial partition count of every topic."""

FLIGHTS = "flights"
WEATHER = "weather"
REPORTS = "reports"
WINDOWS = "windows"
"""The topic that receives the final result of each ``by-weather`` window."""

POSTGRES_VARIABLE = "ONCEFLOW_DEMO_POSTGRES"
"""The environment variable that selects PostgreSQL or SQLite for the demo's statistics.

See the module ``postgres_schema``.
"""
SCHEMA_VARIABLE = "ONCEFLOW_DEMO_SCHEMA"
"""The environment variable that names the PostgreSQL schema to which the workers write.

If the variable is not set, the workers write to SQLite.
"""

HOURLY_TABLE = "hourly"
"""The database table of the hourly statistics, in SQLite or PostgreSQL."""
HOURLY_COLUMNS = {
    "route": "TEXT",
    "hour": "INTEGER",
    "departures": "INTEGER",
    "minutes": "INTEGER",
    "longest": "INTEGER",
}
"""The columns of ``HOURLY_TABLE`` and their SQL types."""

STATISTICS = "statistics.sqlite"
REPORT_FILES = "reports"
"""The subdirectory to which the demo's file sink writes one JSON line per flight."""


def sink_name_for_schema(schema: str) -> str:
    """Return the name of the sink that writes to a PostgreSQL schema.

    The ids of the sink's prepared transactions end with this name.
    """
    return f"hourly_{schema.rpartition('_')[2]}"


def repartition_topic_name(app_id: str) -> str:
    """Return the name of the demo's repartition topic, which ``group_by`` creates."""
    # Faust builds the name from the agent, the source topic and the name of the grouping.
    name = "aircraft-totals-flights-tail-repartition"
    return name if app_id == OLD_APP_ID else f"{app_id}-{name}"


def changelog_topic_name(table: str) -> str:
    """Return the name of a table's changelog topic, by Faust's convention."""
    return f"{APP_ID}-{table}-changelog"


def list_partitions(topic: str, count: int = PARTITIONS) -> list[Partition]:
    """Return all partitions of a demo topic."""
    return [Partition(topic, number) for number in range(count)]


TOPIC_CONFIG = {"retention.ms": "-1", "segment.ms": str(400 * 24 * 3_600_000)}
"""The Kafka config of every demo topic: unlimited retention and long segments.

The records have timestamps from 2013. With the default config, Kafka would delete them within
minutes, and would start a new segment for each week of event time.
"""
