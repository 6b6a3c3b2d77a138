"""Compares the demo's results in Kafka and in the sinks with the expected results.

Every flight report, window and total is compared. Only committed records count. Each topic is read
up to its high watermark, so that a transaction that was left open is noticed. A table's contents
are taken from its changelog: the last value of each key.

The functions that read the sinks' output share no code with the sinks. So a bug would have to exist
in both places to go unnoticed.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any

import orjson

from onceflow.demo.topic_and_table_names import (
    HOURLY_COLUMNS,
    HOURLY_TABLE,
    REPORT_FILES,
    REPORTS,
    STATISTICS,
    WINDOWS,
    changelog_topic_name,
    list_partitions,
)
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition
from onceflow.kafka.blocking_admin_requests import create_admin_client, describe_topics
from onceflow.kafka.changelog_reader import (
    LOG_START,
    ChangelogReader,
    LogReadStalled,
    poll_until_end,
)
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.errors import ConnectionMonitor
from onceflow.kafka.records import RecordRun
from onceflow.limits import ADMIN_S_MAX

if TYPE_CHECKING:
    from onceflow.demo.expected_results import ExpectedResults, Row
    from onceflow.demo.postgres_schema import DemoPostgresSchema


WindowKey = tuple[str, int, int]
"""A window's table key (such as a route), its start and its end.

The times are in hours since 1970.
"""


def read_committed_record_batches(config: ClientConfig, topic: str) -> Iterator[RecordRun]:
    """Yield all committed records of a topic, in offset order within each partition. Blocks.

    Raises:
        DataAtRisk: a transaction stays open.
        Unreachable: Kafka does not respond.
    """
    with create_admin_client(config, ConnectionMonitor()) as client:
        count = describe_topics(client, [topic], ADMIN_S_MAX)[topic].partition_count
    starts = dict.fromkeys(list_partitions(topic, count), LOG_START)
    try:
        with closing(ChangelogReader(config, starts)) as reader:
            for runs in poll_until_end(reader):
                yield from runs
    except LogReadStalled as error:
        raise DataAtRisk(
            f"{topic} has offsets that a read_committed consumer cannot read: a transaction "
            "is still open although all workers have exited. The results cannot be verified."
        ) from error


def read_sqlite_rows(sinks: Path) -> dict[tuple[str, int], Row]:
    """Read the demo's hourly delay statistics from SQLite, keyed by route and hour.

    ``sinks`` is the directory that contains the SQLite file.
    """
    with closing(sqlite3.connect(sinks / STATISTICS)) as file:
        found = file.execute(
            f"SELECT {', '.join(HOURLY_COLUMNS)} FROM {HOURLY_TABLE}"  # noqa: S608 - constants
        )
        return {(route, hour): tuple(counts) for route, hour, *counts in found}


def read_report_files(sinks: Path) -> Iterator[tuple[int, Row]]:
    """Yield (flight id, (weather, delay)) for every line in the demo's report files.

    Duplicates are included.
    """
    for path in sorted((sinks / REPORT_FILES).glob("*.jsonl")):
        for line in path.read_bytes().splitlines():
            row = orjson.loads(line)
            yield row["id"], (row["weather"], row["delay"])


_EXAMPLES_MAX = 8
"""The maximum number of differences to display; the first few show what went wrong."""

_HOUR_S = 3_600

_METADATA_KEY_PREFIX = b"[null,"
"""The key prefix of a table's internal entry, which says which windows have closed."""


@dataclass(slots=True)
class VerificationResult:
    """The differences between the demo's actual results and its expected results.

    The demo must emit exactly one report for each flight, and one result for each window.

    Fields:
        lost: The number of missing flight reports and missing hourly results.
        doubled: The number of duplicate reports and windows.
        wrong: The number of incorrect reports and windows, plus the missing, extra or incorrect
            totals.
        rows: The number of windows and totals that were compared.
        examples: Descriptions of the first differences.
    """

    lost: int = 0
    doubled: int = 0
    wrong: int = 0
    rows: int = 0
    examples: list[str] = field(default_factory=list[str])

    @property
    def is_clean(self) -> bool:
        """Whether nothing was lost, duplicated or wrong."""
        return not (self.lost or self.doubled or self.wrong)

    def add_example(self, example: str) -> None:
        """Save the description of one wrong result for display, unless the list is full."""
        if len(self.examples) < _EXAMPLES_MAX:
            self.examples.append(example)


def verify_results(
    config: ClientConfig,
    expected: ExpectedResults,
    sinks: Path,
    demo_schema: DemoPostgresSchema | None = None,
) -> VerificationResult:
    """Read all of the demo's results, and compare them with the expected results.

    This function blocks for several seconds.
    """
    findings = VerificationResult()
    compare_reports(findings, expected.reports, _read_reports(config))
    hourly = _read_changelog_table(config, "hourly", parse_window_key, parse_delays)
    compare_table_entries(
        findings, "hourly", expected.hourly, {key[:2]: row for key, row in hourly.items()}
    )
    still_open = _read_changelog_table(config, "by-weather", parse_window_key, parse_delays)
    compare_windows(findings, expected.by_weather, chain(_read_windows(config), still_open.items()))
    never = _read_changelog_table(config, "never-departed", orjson.loads, orjson.loads)
    compare_table_entries(findings, "never-departed", expected.never_departed, never)
    aircraft = _read_changelog_table(config, "aircraft", orjson.loads, parse_aircraft)
    compare_table_entries(findings, "aircraft", expected.aircraft, aircraft)
    if demo_schema is None:
        compare_table_entries(
            findings, "hourly in SQLite", expected.hourly, read_sqlite_rows(sinks)
        )
    else:
        compare_table_entries(
            findings, "hourly in PostgreSQL", expected.hourly, demo_schema.read_hourly_rows()
        )
        report_leftover_prepared_txns(findings, demo_schema.list_prepared_transactions())
    compare_reports(findings, expected.reports, read_report_files(sinks), "files")
    return findings


def compare_reports(
    findings: VerificationResult,
    expected: Mapping[int, Row],
    found: Iterator[tuple[int, Row]],
    destination: str = REPORTS,
) -> None:
    """Check that ``found`` has one correct report per flight, and add errors to ``findings``.

    ``destination`` names the topic or files that the reports were read from.
    """
    seen: set[int] = set()
    for number, report in found:
        if number in seen:
            findings.doubled += 1
            findings.add_example(f"{destination}: duplicate report for flight {number}: {report}")
        elif report != expected.get(number):
            findings.wrong += 1
            findings.add_example(
                f"{destination}: flight {number}: got {report}, expected {expected.get(number)}"
            )
        seen.add(number)
    for number in expected.keys() - seen:
        findings.lost += 1
        findings.add_example(f"{destination}: flight {number} was never reported")


def compare_table_entries(
    findings: VerificationResult,
    table: str,
    expected: Mapping[Any, object],
    found: Mapping[Any, object],
) -> None:
    """Compare a table with its expected entries, and add the differences to ``findings``.

    Missing and extra entries count as differences.
    """
    findings.rows += len(expected)
    for key in expected.keys() | found.keys():
        if expected.get(key) != found.get(key):
            findings.wrong += 1
            findings.add_example(
                f"{table} {key}: got {found.get(key)}, expected {expected.get(key)}"
            )


def compare_windows(
    findings: VerificationResult,
    expected: Mapping[tuple[str, int], Row],
    found: Iterable[tuple[WindowKey, Row]],
) -> None:
    """Compare the emitted windows with the expected results, and add errors to ``findings``.

    ``expected`` has one result per (key, hour). A window in ``found`` may span several hours, and
    must then equal the combined results of those hours. Each (key, hour) must be covered by
    exactly one window.
    """
    findings.rows += len(expected)
    left = dict(expected)
    for (name, start, end), row in found:
        hours = [left.pop((name, hour), None) for hour in range(start, end)]
        counts = [each for each in hours if each is not None]
        where = f"window {name} from {start} to {end}"
        if not counts:
            findings.doubled += 1
            findings.add_example(f"{where}: duplicate result: {row}")
        elif row != (right := _combine_delays(counts)):
            findings.wrong += 1
            findings.add_example(f"{where}: got {row}, expected {right}")
    findings.lost += len(left)
    for (name, hour), row in left.items():
        findings.add_example(f"missing window for {name} in hour {hour}: expected {row}")


def _combine_delays(counts: Iterable[Row]) -> Row:
    departures, minutes, longest = zip(*counts, strict=True)
    return sum(departures), sum(minutes), max(longest)


def report_leftover_prepared_txns(findings: VerificationResult, left: list[str]) -> None:
    """Add an error to ``findings`` for each transaction that is still prepared in PostgreSQL.

    After a graceful shutdown of all workers, ``left`` should be empty.
    """
    for gid in left:
        findings.wrong += 1
        findings.add_example(
            f"transaction {gid} is still prepared in PostgreSQL: it was neither committed nor "
            "rolled back"
        )


def parse_window_key(key: bytes) -> WindowKey:
    """Parse a windowed table's key into (name, start hour, end hour).

    The key looks like ``["EWR-UA",[start,end]]``, with times in seconds and an inclusive end. In
    the result, the end hour is exclusive.
    """
    name, (start_s, end_s) = orjson.loads(key)
    return name, int(start_s) // _HOUR_S, int(end_s) // _HOUR_S + 1


def parse_delays(value: bytes) -> Row:
    """Parse JSON delay statistics into (departures, total delay, longest delay).

    The delays are in minutes.
    """
    row = orjson.loads(value)
    return row["departures"], row["minutes"], row["longest"]


def parse_aircraft(value: bytes) -> Row:
    """Parse a JSON value of the ``aircraft`` table into (flights, miles, cancelled flights)."""
    row = orjson.loads(value)
    return row["flights"], row["miles"], row["cancelled"]


def _read_reports(config: ClientConfig) -> Iterator[tuple[int, Row]]:
    for run in read_committed_record_batches(config, REPORTS):
        for value in run.values:
            row = orjson.loads(value or b"null")
            yield row["id"], (row["weather"], row["delay"])


def _read_windows(config: ClientConfig) -> Iterator[tuple[WindowKey, Row]]:
    for run in read_committed_record_batches(config, WINDOWS):
        for value in run.values:
            row = orjson.loads(value or b"null")
            yield (row["name"], row["start"], row["end"]), parse_delays(value or b"")


def _read_changelog_table[K](
    config: ClientConfig, name: str, key_of: Callable[[bytes], K], row_of: Callable[[bytes], Any]
) -> dict[K, Any]:
    """Rebuild the final contents of a table from its changelog topic."""
    rows: dict[tuple[Partition, bytes], bytes] = {}
    for run in read_committed_record_batches(config, changelog_topic_name(name)):
        for key, value in zip(run.keys, run.values, strict=True):
            if value is None:
                rows.pop((run.partition, key or b""), None)
            else:
                rows[run.partition, key or b""] = value
    folded: dict[K, Any] = {}
    for (_, raw_key), value in rows.items():
        if raw_key.startswith(_METADATA_KEY_PREFIX):
            continue
        key = key_of(raw_key)
        row = row_of(value)
        # A key that occurs in two partitions keeps both values, so that the verification fails.
        folded[key] = ("in two partitions", folded[key], row) if key in folded else row
    return folded
