"""The Nexmark benchmarks: which programs run, and the SQL that Flink executes."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.__main__ import selected
from bench.nexmark import programs
from bench.peers import flink_sql
from bench.watch import Progress
from nexmark_check.judge import QUERIES
from nexmark_check.running import Place, topics_of

PLACE = Place("host:9092", "events-bid", "app", Path())


def test_a_query_and_its_competitors_run_only_when_selected_by_name():
    turns = [(each.name, each.title, None) for each in programs()]
    assert {each.query for each in programs()} == {*QUERIES}
    assert selected([("limit", "", None), *turns], "") == [("limit", "", None)]
    assert [name for name, *_ in selected(turns, "nexmark-q1")] == [
        "nexmark-q1",
        "nexmark-q1-flink-heap",
        "nexmark-q1-flink-rocksdb",
    ]


@pytest.mark.parametrize("query", flink_sql.STATEMENTS)
def test_flink_reads_the_topics_of_a_query_and_writes_its_results_twice(query):
    topics = {kind: topics_of(PLACE)[kind] for kind in QUERIES[query].reads}
    *tables, warm, told = flink_sql.script(query, PLACE, topics, "results").split("\n\n")
    assert [table.split()[2] for table in tables] == [*QUERIES[query].reads]
    assert all(f"'{topic}'" in table for topic, table in zip(topics.values(), tables, strict=True))
    assert told == warm.replace("results-warm", "results").replace("warm", "told")


def test_progress_is_measured_from_the_start_log_line_to_the_end_log_line():
    class Process:
        text = ""

        def log(self):
            return self.text

    process = Process()
    progress = Progress(7, process, ("runs", "over"))
    found = []
    for text in ("starts", "starts runs", "starts runs over"):
        process.text = text
        found.append(progress.done())
    assert found == [0, 1, 7]
