"""A row that an agent yields before it fails on the record is discarded."""

from __future__ import annotations

import pytest

from harness.sinks.small_apps import new_app
from harness.sinks.sqlite_participant import SqliteParticipant, committed_rows
from onceflow.testing import TopologyDriver


@pytest.mark.parametrize("on_error", ["skip", "dead_letter", "retry"])
async def test_no_row_remains_of_a_record_that_exhausted_its_retries(tmp_path, on_error):
    app, words = new_app()

    @app.agent(words, sink=[SqliteParticipant(tmp_path / "sink.db")], on_error=on_error)
    async def copy(stream):
        async for word in stream:
            yield {"word": word}
            if word == "bad":
                raise ValueError(word)

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        for word in ("good", "bad", "better"):
            await driver.feed("words", word, partition=0)
        await driver.settle()
    assert [row["word"] for row in committed_rows(tmp_path / "sink.db")] == ["good", "better"]
