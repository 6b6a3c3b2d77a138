"""Names of the application's topics and tables, for programs that look at it from outside."""

from __future__ import annotations

from onceflow.ids import Partition

FORMER_ID = "flights"
"""The application's id, which is its consumer group's as well, before the version changes."""

APP_ID = "flights-v2"
"""The same of the version that takes over."""

VERSION = "ONCEFLOW_DEMO_VERSION"
"""Environment variable of workers: 2 for the version that takes over. Default: 1."""

PARTITIONS = 4
"""Partitions of every topic at first."""

FLIGHTS = "flights"
WEATHER = "weather"
REPORTS = "reports"
WINDOWS = "windows"
"""The last state of each window by weather."""

POSTGRES = "ONCEFLOW_DEMO_POSTGRES"
"""Environment variable that selects the database for the statistics, see ``postgres_place``."""
SCHEMA = "ONCEFLOW_DEMO_SCHEMA"
"""Environment variable of workers: their schema in PostgreSQL; without it they use SQLite."""

HOURLY_TABLE = "hourly"
"""Table in the SQLite file ``STATISTICS`` in the sinks' directory, or in that schema."""
HOURLY_COLUMNS = {
    "route": "TEXT",
    "hour": "INTEGER",
    "departures": "INTEGER",
    "minutes": "INTEGER",
    "longest": "INTEGER",
}
"""Columns of that table with their SQL types."""

STATISTICS = "statistics.sqlite"
REPORT_FILES = "reports"
"""Directory of files with a JSON line for each flight, in the sinks' directory."""


def participant_of(schema: str) -> str:
    """Return the name of the sink for a schema; its prepared transactions end with this name."""
    return f"hourly_{schema.rpartition('_')[2]}"


def repartitioned(app_id: str) -> str:
    """The topic of ``group_by``, named by Faust: agent, topic, name of the grouping.

    In a version that began with an upgrade, its id comes first.
    """
    name = "aircraft-totals-flights-tail-repartition"
    return name if app_id == FORMER_ID else f"{app_id}-{name}"


def changelog(table: str) -> str:
    """The changelog topic of a table, as Faust names it."""
    return f"{APP_ID}-{table}-changelog"


def partitions_of(topic: str, count: int = PARTITIONS) -> list[Partition]:
    """All partitions of one of these topics."""
    return [Partition(topic, number) for number in range(count)]


HISTORY = {"retention.ms": "-1", "segment.ms": str(400 * 24 * 3_600_000)}
"""Settings of the demo's topics, whoever creates them. Kafka goes by the records' timestamps, which
are those of 2013: by default it would delete them within minutes, and roll a segment per week."""
