"""Computes the demo's expected results, independently of the application.

DuckDB reads the CSV files and aggregates them in SQL. This module shares no code with the
application or with ``input_producer.py``. So a bug would have to exist in both places to go
unnoticed.
"""

from __future__ import annotations

import tempfile
import zipfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

Row = tuple[Any, ...]


@dataclass(frozen=True, slots=True)
class ExpectedResults:
    """The results that the demo must produce if it processes every flight exactly once.

    A route is an airport and an airline, such as ``EWR-UA``. Hours are counted from 1970 UTC, and
    delays are in minutes.

    Fields:
        hourly: Maps (route, hour) to (departures, total delay, longest delay).
        by_weather: Maps (route and weather, hour) to (departures, total delay, longest delay). The
            first part of a key looks like ``EWR-UA fair``.
        never_departed: Maps each route to its number of flights that never departed.
        aircraft: Maps an aircraft, such as ``UA N14228``, to (flights, miles, cancelled flights).
        reports: Maps each flight id to (weather, delay). The delay is None if the flight never
            departed.
    """

    hourly: dict[tuple[str, int], Row] = field(default_factory=dict[tuple[str, int], Row])
    by_weather: dict[tuple[str, int], Row] = field(default_factory=dict[tuple[str, int], Row])
    never_departed: dict[str, int] = field(default_factory=dict[str, int])
    aircraft: dict[str, Row] = field(default_factory=dict[str, Row])
    reports: dict[int, Row] = field(default_factory=dict[int, Row])


_FLIGHTS = """
CREATE TABLE flights AS
SELECT row_number() OVER () - 1 AS id,
       origin || '-' || carrier AS route,
       CAST(epoch(time_hour) AS BIGINT) // 3600 AS hour,
       origin, distance, dep_delay AS delay,
       carrier || ' ' || coalesce(tailnum, 'no tail number') AS aircraft
FROM read_csv(?, header = true, nullstr = 'NA', parallel = false)
LIMIT ?
"""

_SKIES = """
CREATE TABLE skies AS
SELECT origin,
       CAST(epoch(time_hour) AS BIGINT) // 3600 AS hour,
       CASE WHEN visib < 3 THEN 'low visibility'
            WHEN precip > 0 THEN 'rain or snow'
            WHEN wind_speed >= 20 THEN 'windy'
            ELSE 'fair' END AS weather
FROM read_csv(?, header = true, nullstr = 'NA')
"""

_JOINED = """
CREATE TABLE joined AS
SELECT id, route, flights.hour AS hour, delay, coalesce(weather, 'no weather') AS weather
FROM flights LEFT JOIN skies ON flights.origin = skies.origin AND flights.hour = skies.hour
"""

_HOURLY = """
SELECT route, hour, count(*), sum(delay)::BIGINT, max(delay)
FROM flights WHERE delay IS NOT NULL GROUP BY route, hour
"""

_BY_WEATHER = """
SELECT route || ' ' || weather, hour, count(*), sum(delay)::BIGINT, max(delay)
FROM joined WHERE delay IS NOT NULL GROUP BY ALL
"""

_NEVER_DEPARTED = "SELECT route, count(*) FROM flights WHERE delay IS NULL GROUP BY route"

_AIRCRAFT = """
SELECT aircraft, count(delay),
       coalesce(sum(distance) FILTER (WHERE delay IS NOT NULL), 0)::BIGINT,
       count(*) - count(delay)
FROM flights GROUP BY aircraft
"""

_REPORTS = "SELECT id, weather, delay FROM joined"


def compute_expected_results(directory: Path, flights_max: int) -> ExpectedResults:
    """Compute the correct results for the first ``flights_max`` flights from the CSV files.

    Raises:
        ConfigError: DuckDB is not installed.
    """
    try:
        import duckdb  # noqa: PLC0415 - an extra, needed by this computation alone
    except ImportError as error:
        raise ConfigError(
            "DuckDB is not installed. The demo needs it to verify results, and was not started. "
            "Install it with \"pip install 'onceflow[demo]'\""
        ) from error
    with (
        tempfile.TemporaryDirectory(prefix="onceflow-truth-") as work,
        duckdb.connect() as connection,
    ):
        with zipfile.ZipFile(directory / "flights.csv.zip") as archive:
            flights = archive.extract("flights.csv", work)
        connection.execute(_FLIGHTS, [flights, flights_max])
        connection.execute(_SKIES, [str(directory / "weather.csv")])
        connection.execute(_JOINED)
        return ExpectedResults(
            hourly={(row[0], row[1]): row[2:] for row in _fetch_rows(connection, _HOURLY)},
            by_weather={(row[0], row[1]): row[2:] for row in _fetch_rows(connection, _BY_WEATHER)},
            never_departed={row[0]: row[1] for row in _fetch_rows(connection, _NEVER_DEPARTED)},
            aircraft={row[0]: row[1:] for row in _fetch_rows(connection, _AIRCRAFT)},
            reports={row[0]: row[1:] for row in _fetch_rows(connection, _REPORTS)},
        )


def _fetch_rows(connection: DuckDBPyConnection, query: str) -> list[Row]:
    return connection.execute(query).fetchall()
