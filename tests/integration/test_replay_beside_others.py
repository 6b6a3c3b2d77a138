"""Applications sharing a topic count each record once, even if another one replays dead letters."""

from __future__ import annotations

import json

import pytest

from harness.commands.operated_app import AppWithWorkers, apps_in_folder

pytestmark = pytest.mark.kafka

TOTALS = """
    from pathlib import Path

    out = app.topic(app.conf.id + "-out", value_serializer="json", partitions=1)
    totals = app.Table("totals", default=int)

    @app.agent(app.topic({topic!r}, key_type=str, value_type=int), on_error="dead_letter")
    async def add(stream):
        async for event in stream.events():
            key, value = event.key, event.value
            if "onceflow-replay-of" in event.headers and Path({mended!r} + "-skips").exists():
                continue
            if value == 5 and not Path({mended!r}).exists():
                raise ValueError("not yet")
            totals[key] += value
            await out.send(value=[key, totals[key]])
"""


@pytest.fixture
def apps(tmp_path, kafka, unique):
    """An application that fails on a record until a file exists, and one that never does."""
    topic, mended = unique("orders"), tmp_path / "mended"
    with apps_in_folder(tmp_path) as made:
        for path in (mended, tmp_path):
            source = TOTALS.format(topic=topic, mended=str(path))
            made.append(AppWithWorkers(tmp_path, kafka, unique("shop"), source, 1))
        made[0].topic(topic)
        made[0].program.send(topic, [(b"ann", b"2", 0, None), (b"bea", b"5", 0, None)])
        yield *made, mended


def work(app):
    """Read everything that is there; return the totals that were sent, in their order."""
    assert app.program.run("w").wait() == 0, app.program.tails()
    return [json.loads(row[2]) for row in app.program.read(f"{app.app_id}-out")]


def test_another_application_does_not_recount_replayed_dead_letters(apps):
    failing, other, mended = apps
    assert (work(failing), work(other)) == ([["ann", 2]], [["ann", 2], ["bea", 5]])
    mended.touch()
    assert failing.build_document("dlq", "replay", "APP", "--all", "--execute")["sent"] == 1
    assert work(other) == [["ann", 2], ["bea", 5]]
    assert work(failing) == [["ann", 2], ["bea", 5]]


def test_a_reset_that_would_recount_replayed_dead_letters_is_rejected_until_agents_skip(apps):
    failing, _, mended = apps
    assert work(failing) == [["ann", 2]]
    mended.touch()
    assert failing.build_document("dlq", "replay", "APP", "--all", "--execute")["sent"] == 1
    assert work(failing) == [["ann", 2], ["bea", 5]]

    for words in ((), ("--execute",)):
        code, _, err = failing.run("reset", "APP", *words)
        assert (code, "--sent-back-skipped" in err, "Nothing was changed" in err) == (4, True, True)
    # Nothing counts twice if the reset begins behind the record that failed.
    assert failing.run("reset", "APP", "--to", "latest")[0] == 0

    mended.with_name(f"{mended.name}-skips").touch()
    failing.build_document("reset", "APP", "--sent-back-skipped", "--execute")
    assert work(failing)[2:] == [["ann", 2], ["bea", 5]]
