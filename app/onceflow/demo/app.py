"""The demo application: computes statistics over a year of flights from New York.

It is written like any Faust application. It counts departures and delays per route and hour, and
per route and kind of weather. It also sums up the flights of each aircraft. It has no code for
failures, because onceflow commits outputs, tables and offsets together.

The application has two versions. Version 2 shortens the windows of the ``by-weather`` table from
three hours to one hour. It also splits the ``aircraft`` totals by airline, because an aircraft may
fly for several airlines. Version 2 rebuilds these two tables from the flights, and copies the other
three tables from version 1.

Run the application manually with ``onceflow worker onceflow.demo.app:app``.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path

import faust

import onceflow
from onceflow.demo.topic_and_table_names import (
    HOURLY_COLUMNS,
    HOURLY_TABLE,
    POSTGRES_VARIABLE,
    REPORT_FILES,
    SCHEMA_VARIABLE,
    STATISTICS,
    TOPIC_CONFIG,
    VERSION_VARIABLE,
    WINDOWS,
    sink_name_for_schema,
)
from onceflow.sinks import Files, PostgreSQL, SQLite

version = int(os.environ.get(VERSION_VARIABLE, "1"))
first_id = os.environ.get("ONCEFLOW_DEMO_APP", "flights")

app = onceflow.App(
    first_id,
    version=version,
    upgrade_from=None if version == 1 else first_id,
    rebuild=[] if version == 1 else ["by-weather", "aircraft"],
    broker=os.environ.get("ONCEFLOW_DEMO_BROKER", "onceflow://127.0.0.1:9092"),
    topic_partitions=4,
    strict=True,
)

HOUR = timedelta(hours=1)
WEATHER_WINDOW = 3 * HOUR if version == 1 else HOUR
GRACE = 3 * HOUR
"""The grace period: how long a window stays open after its end.

The demo publishes flights up to two hours out of order, so the period is longer than that.
"""


class Flight(faust.Record, include_metadata=False):
    """One scheduled flight. Its event time, the record's timestamp, is the scheduled departure."""

    id: int
    hour: int
    """The scheduled departure, in hours since 1970 UTC.

    The airport and this hour form the key under which the weather is looked up.
    """
    origin: str
    carrier: str
    distance: int
    tail: str | None = None
    delay: int | None = None
    """The departure delay in minutes: negative if early, None if the flight never departed."""


class Weather(faust.Record, include_metadata=False):
    """The weather observed at one airport during one hour."""

    origin: str
    hour: int
    visibility: float
    precipitation: float
    wind: float | None = None


class Delays(faust.Record, include_metadata=False):
    """Delay statistics: the number of departures, and their total and longest delay in minutes."""

    departures: int = 0
    minutes: int = 0
    longest: int | None = None

    @property
    def mean(self) -> float:
        """The mean delay in minutes. There must be at least one departure."""
        return self.minutes / self.departures

    def after(self, delay: int) -> Delays:
        """Return these statistics with one more departure added."""
        longest = delay if self.longest is None else max(self.longest, delay)
        return Delays(self.departures + 1, self.minutes + delay, longest)


class Aircraft(faust.Record, include_metadata=False):
    """The flight totals of one aircraft."""

    flights: int = 0
    miles: int = 0
    cancelled: int = 0


class Report(faust.Record, include_metadata=False):
    """The output record for a flight; each flight produces exactly one."""

    id: int
    weather: str
    delay: int | None = None


class Window(faust.Record, include_metadata=False):
    """The output record for a closed window: the delays of a route in one kind of weather."""

    name: str
    start: int
    end: int
    departures: int
    minutes: int
    longest: int | None


flights_topic = app.topic("flights", key_type=str, value_type=Flight, config=TOPIC_CONFIG)
weather_topic = app.topic("weather", key_type=str, value_type=Weather, config=TOPIC_CONFIG)
reports_topic = app.topic("reports", key_type=str, value_type=Report)
windows_topic = app.topic(WINDOWS, key_type=str, value_type=Window)


async def window_closed(key: tuple[str, tuple[float, float]], delays: Delays) -> None:
    """Send a closed window's final delay statistics to the output topic.

    The window is deleted from its table afterwards.
    """
    name, (start_s, end_s) = key
    start, end = int(start_s) // 3600, int(end_s) // 3600 + 1
    window = Window(name, start, end, delays.departures, delays.minutes, delays.longest)
    await windows_topic.send(key=name, value=window)


hourly = app.Table("hourly", default=Delays, value_type=Delays).tumbling(HOUR)
by_weather = app.Table(
    "by-weather", default=Delays, value_type=Delays, on_window_close=window_closed
).tumbling(WEATHER_WINDOW, grace=GRACE)
never_departed = app.Table("never-departed", default=int)
aircraft = app.Table("aircraft", default=Aircraft, value_type=Aircraft)
skies = app.GlobalTable("skies")


SINKS = Path(os.environ.get("ONCEFLOW_DEMO_SINKS", "."))

hourly_rows: PostgreSQL | SQLite
if SCHEMA_VARIABLE in os.environ:
    schema = os.environ[SCHEMA_VARIABLE]
    hourly_rows = PostgreSQL(
        os.environ[POSTGRES_VARIABLE],
        table=f"{schema}.{HOURLY_TABLE}",
        key=["route", "hour"],
        create_table=HOURLY_COLUMNS,
        name=sink_name_for_schema(schema),
    )
else:
    hourly_rows = SQLite(
        SINKS / STATISTICS,
        table=HOURLY_TABLE,
        key=["route", "hour"],
        create_table=HOURLY_COLUMNS,
        name="hourly",
    )
report_files = Files(SINKS / REPORT_FILES, roll_interval_s=5.0, name="reports")


def classify_weather(seen: Weather) -> str:
    """Classify an observation as "low visibility", "rain or snow", "windy" or "fair".

    If several conditions apply, return the condition that delays flights most.
    """
    if seen.visibility < 3:  # noqa: PLR2004 - miles: below this, aircraft fly by instruments
        return "low visibility"
    if seen.precipitation > 0:
        return "rain or snow"
    if seen.wind is not None and seen.wind >= 20:  # noqa: PLR2004 - miles per hour
        return "windy"
    return "fair"


def route_of(key: str) -> str:
    """Extract the route from a ``by-weather`` table key, such as "EWR-UA" from "EWR-UA fair".

    The input records are partitioned by route. So ``onceflow rescale`` needs the route to find the
    entry's new partition.
    """
    return key.partition(" ")[0]


def aircraft_of(flight: Flight) -> str:
    """Return the table key of the flight's aircraft, which is its tail number.

    Version 2 of the demo application puts the airline in front, as in "UA N14228".
    """
    tail = flight.tail or "no tail number"
    return tail if version == 1 else f"{flight.carrier} {tail}"


@app.agent(weather_topic, name="remember-weather")
async def remember_weather(observations: onceflow.Stream[Weather]) -> None:
    """Store the weather of every airport and hour in a global table."""
    async for seen in observations:
        skies[f"{seen.origin}@{seen.hour}"] = classify_weather(seen)


@app.agent(flights_topic, name="delays-per-hour", sink=[hourly_rows])
async def delays_per_hour(flights: onceflow.Stream[Flight]) -> AsyncIterator[dict[str, object]]:
    """Count departures and delays per route (origin and carrier) in one-hour windows.

    The counts are also upserted into a database table with one row per route and hour.
    """
    async for flight in flights:
        route = f"{flight.origin}-{flight.carrier}"
        if flight.delay is None:
            never_departed[route] += 1
        else:
            counted = hourly[route].current().after(flight.delay)
            hourly[route] = counted
            yield {
                "route": route,
                "hour": flight.hour,
                "departures": counted.departures,
                "minutes": counted.minutes,
                "longest": counted.longest,
            }


@app.agent(flights_topic, name="delays-by-weather", sink=[report_files])
async def delays_by_weather(flights: onceflow.Stream[Flight]) -> AsyncIterator[dict[str, object]]:
    """Count departures and delays by weather, and output one report per flight.

    Each report goes to a Kafka topic and to a file sink.
    """
    async for flight in flights:
        weather = skies.get(f"{flight.origin}@{flight.hour}", "no weather")
        if flight.delay is not None:
            route = f"{flight.origin}-{flight.carrier} {weather}"
            by_weather[route] = by_weather[route].current().after(flight.delay)
        report = Report(flight.id, weather, flight.delay)
        await reports_topic.send(key=str(flight.id), value=report)
        yield {"id": flight.id, "weather": weather, "delay": flight.delay}


@app.agent(flights_topic, name="aircraft-totals")
async def aircraft_totals(flights: onceflow.Stream[Flight]) -> None:
    """Sum up the flights and miles of each aircraft, wherever its flights departed from."""
    async for flight in flights.group_by(aircraft_of, name="tail"):
        name = aircraft_of(flight)
        total = aircraft[name]
        if flight.delay is None:
            aircraft[name] = Aircraft(total.flights, total.miles, total.cancelled + 1)
        else:
            miles = total.miles + flight.distance
            aircraft[name] = Aircraft(total.flights + 1, miles, total.cancelled)
