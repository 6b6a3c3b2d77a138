"""Every diagnostic can be provoked, and has the effect that its severity promises."""

import runpy
from pathlib import Path

import pytest

import onceflow
from onceflow.engine.context.worker_context import get_context
from onceflow.errors import ConfigError
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.testing import TopologyDriver
from unit.app.observe.provocations import COMMIT, ELSEWHERE, PROGRAMS

NOON = 1_766_232_000
TESTS = Path(__file__).parents[3]

EFFECTS = {
    "error": ["stops", "stops"],
    "suspicion": ["is a diagnostic", "stops"],
    "advice": ["is advice", "is advice"],
}
"""The effect of each severity without and with strict mode."""


def list_rows(table):
    return [(severity, name) for severity, rows in table.items() for name in rows]


async def observe_effect(directory, name, program, *, strict):
    directory.mkdir()
    path = directory / "shop.py"
    path.write_text(program.source)
    settings = {"topic_partitions": 1, "strict": strict, **dict(program.settings)}
    app = runpy.run_path(str(path), {"settings": settings}, "shop")["app"]
    try:
        async with TopologyDriver(app, directory) as driver:
            for step in (*program.steps, COMMIT):
                if isinstance(step, tuple):
                    topic, key, value, at_s, *number = step
                    partition = number[0] if number else None
                    await driver.feed(
                        topic, value, key=key, timestamp=NOON + at_s, partition=partition
                    )
                else:
                    await (driver.settle() if step == COMMIT else driver.advance(step))
    except ConfigError as error:
        return "stops" if f"'{name}" in str(error) else str(error)
    if name in [each.name for each in driver.advice]:
        return "is advice"
    return "is a diagnostic" if name in [each.name for each in driver.diagnostics] else "is missing"


@pytest.mark.parametrize(("severity", "name"), list_rows(PROGRAMS))
async def test_a_program_sees_the_severity(tmp_path, severity, name):
    program = PROGRAMS[severity][name]
    assert [
        await observe_effect(tmp_path / str(strict), name, program, strict=strict)
        for strict in (False, True)
    ] == EFFECTS[severity]


@pytest.mark.parametrize(("severity", "name"), list_rows(ELSEWHERE))
def test_a_row_that_another_test_provokes_has_its_severity(severity, name):
    assert name in (TESTS / ELSEWHERE[severity][name]).read_text()
    stops = []
    for strict in (False, True):
        diagnostics = get_context(onceflow.App("shop", strict=strict)).diagnostics
        diagnostics.report(DiagnosticKind(name), meaning="something is wrong")
        assert [each.severity for each in diagnostics.found] == [severity]
        stops.append(diagnostics.build_error() is not None)
    assert stops == [each == "stops" for each in EFFECTS[severity]]


def test_every_row_is_provoked():
    provoked = [name for _, name in (*list_rows(PROGRAMS), *list_rows(ELSEWHERE))]
    assert sorted(provoked) == sorted(DiagnosticKind)


def test_names_are_those_of_the_members():
    assert all(kind.value == kind.name.lower() for kind in DiagnosticKind)
