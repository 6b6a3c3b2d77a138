"""onceflow gives the results of Kafka Streams, except where the manual says otherwise."""

import asyncio
import collections
import os
import random

import pytest

from differential.engines import run_onceflow, start_kafka_streams
from differential.rules import late_by_manual, restore, rewrite, translate_time
from differential.scenarios import (
    HAS_BATCH_API,
    HAS_FOLLOWED_TABLE,
    OPERATORS,
    Scenario,
    make_program,
    make_scenario,
)
from onceflow.simulation.runner import temporary_run_directory

pytestmark = pytest.mark.long

SEED = int(os.environ.get("DIFFERENTIAL_SEED", "1"))
SCENARIOS = int(os.environ.get("DIFFERENTIAL_SCENARIOS", "120"))
PROGRAMS = 6
EQUAL = "equal"
APIS = [(op, "record") for op in OPERATORS] + [(op, "batch") for op in sorted(HAS_BATCH_API)]
CASES = [(op, api, mode) for op, api in APIS for mode in ("live", "backlog")]
CASES += [(op, api, "first_start") for op, api in APIS if op in HAS_FOLLOWED_TABLE]


@pytest.fixture(scope="module")
def streams():
    with temporary_run_directory() as directory, start_kafka_streams(directory) as started:
        yield started


def draw_scenarios(op, mode):
    rng = random.Random(f"{SEED} {op} {mode}")
    variants = [make_program(op, rng) for _ in range(PROGRAMS)]
    return [make_scenario(variants[n % PROGRAMS], rng, mode) for n in range(SCENARIOS)]


def match_rows(scenario, got, expected, api, mode):
    """Return `EQUAL`, or a rule if only timestamps differ as it says, or else None."""
    if [row[:-1] for row in got] != [row[:-1] for row in expected]:
        return None
    verdict = EQUAL
    for ours, theirs in zip(got, expected, strict=True):
        rule, times_ms = translate_time(scenario, theirs, api, mode)
        if ours[-1] not in times_ms:
            return None
        verdict = verdict if ours == theirs else rule
    return verdict


def compare(streams, scenarios, api, mode, *, is_wrong=False):
    """Return for each scenario a verdict like that of `match_rows`, and both results."""
    ours = asyncio.run(run_onceflow(scenarios, api, mode, is_wrong))
    theirs = streams.run(scenarios, api, mode)
    verdicts, doubtful = [None] * len(scenarios), {}
    for index, (scenario, (got, late)) in enumerate(zip(scenarios, ours, strict=True)):
        if late == sorted(r.ms for r in late_by_manual(scenario, api)):
            verdicts[index] = match_rows(scenario, got, theirs[index], api, mode)
            if verdicts[index] is None:
                doubtful[index] = rewrite(scenario, got, api, mode)
    second = streams.run([rewritten for _, rewritten, _ in doubtful.values()], api, mode)
    for (index, (rules, rewritten, got)), rows in zip(doubtful.items(), second, strict=True):
        if rules and match_rows(rewritten, got, restore(rewritten.program["op"], rows), api, mode):
            verdicts[index] = rules[0]
    return list(zip(verdicts, ours, theirs, strict=True))


def minimize(streams, scenario, result, api, mode):
    """Remove records for as long as the scenario keeps the verdict of its result."""
    while True:
        records = scenario.records
        # Each candidate gets its own program, and so its own topics and state.
        candidates = [
            Scenario(scenario.program | {"copy": i}, records[:i] + records[i + 1 :])
            for i in range(len(records))
        ]
        smaller = [
            each
            for each in zip(candidates, compare(streams, candidates, api, mode), strict=True)
            if each[1][0] == result[0]
        ]
        if not smaller:
            _, (got, late), expected = result
            return (
                f"{scenario.program}\n(topic, key, value, ms): {[*map(tuple, records)]}\n"
                f"onceflow: {got}, late: {late}\nKafka Streams: {expected}"
            )
        scenario, result = smaller[0]


@pytest.mark.parametrize(("op", "api", "mode"), CASES)
def test_the_manual_explains_every_difference(streams, op, api, mode):
    scenarios = draw_scenarios(op, mode)
    results = compare(streams, scenarios, api, mode)
    print(op, api, mode, dict(collections.Counter(verdict for verdict, _, _ in results)))
    if failed := [each for each in zip(scenarios, results, strict=True) if each[1][0] is None]:
        shortest = min(failed, key=lambda each: len(each[0].records))
        pytest.fail(minimize(streams, *shortest, api, mode), pytrace=False)


@pytest.mark.parametrize("op", OPERATORS)
def test_a_planted_mistake_is_noticed(streams, op):
    results = compare(streams, draw_scenarios(op, "live"), "record", "live", is_wrong=True)
    assert None in [verdict for verdict, _, _ in results]
