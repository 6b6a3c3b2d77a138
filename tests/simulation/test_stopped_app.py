"""The nine commands that need a stopped application, under each condition in which it is not."""

from typing import NamedTuple

import pytest

from onceflow.operate.stopped_app.requirements import REQUIREMENTS, Condition, Ignore, Refuse
from onceflow.simulation.runner import run_in_subprocesses
from simulation.stopped_app import SUPERSEDING


class Column(NamedTuple):
    """A way to bring about a condition, the words that name it, and the function that finds it."""

    condition: Condition
    phrases: tuple[str, ...]
    check: str


COLUMNS = {
    "worker": Column(
        Condition.RUNNING_WORKER, ("active members are in",), "_describe_running_workers"
    ),
    "changelog": Column(
        Condition.OPEN_TRANSACTION, ("a transaction is open",), "_describe_open_transactions"
    ),
    "offsets": Column(
        Condition.OPEN_TRANSACTION, ("transaction includes offsets",), "_describe_open_transactions"
    ),
    "in doubt": Column(Condition.SINK_IN_DOUBT, ("in doubt",), "_describe_sinks_in_doubt"),
    "unfinished": Column(
        Condition.UNFINISHED_COMMAND,
        ("a reset was interrupted", "has moved only part"),
        "_describe_unfinished_commands",
    ),
}

# Each cell is an exit code. "!" means that the command names the condition. Code 3 ends
# the wait of a command that reads the changelog.
TABLE = """
                     worker  changelog  offsets  in doubt  unfinished
reset                4!      4!         4!       4!        4!
savepoint restore    4!      4!         4!       4!        4!
state import         4!      3          4!       4!        4!
rescale              4!      3          4!       4!        4!
state set            4!      3          4!       4!        4!
state repair         4!      0          0        0         4!
outbox resume        4!      0          0        0         0!
handback             2!      3!         0        2!        4!
upgrade finish       4!      0          0        4!        0
"""
EXPECTED = {
    line[:20].strip(): dict(zip(COLUMNS, line[20:].split(), strict=True))
    for line in TABLE.splitlines()[2:]
}


def run_cells(column, groups, mutated=""):
    """Run each group of commands on one application, and return the cells."""
    cases, cells = [(column, each, mutated) for each in groups], {}
    for _, results in run_in_subprocesses("simulation.stopped_app:play", cases):
        for command, (code, messages, has_written) in results.items():
            is_named = any(each in messages for each in COLUMNS[column].phrases)
            cells[command] = f"{code}{'!' * is_named}{' wrote' * bool(code and has_written)}"
    return cells


@pytest.mark.parametrize(
    "column", [pytest.param(e, marks=[pytest.mark.long] * (e == "offsets")) for e in COLUMNS]
)
def test_each_command_keeps_its_exit_code_and_a_refusal_writes_nothing(column):
    *others, finish = EXPECTED
    apart = len(SUPERSEDING) if column == "unfinished" else 0
    groups = [each for each in (others[:apart], others[apart:], [finish]) if each]
    assert run_cells(column, groups) == {name: row[column] for name, row in EXPECTED.items()}


@pytest.mark.long
@pytest.mark.parametrize("column", COLUMNS)
def test_one_mutation_fails_the_cell_of_every_command_that_checks_the_condition(column):
    checking = [name for name, row in EXPECTED.items() if row[column].endswith("!")]
    cells = run_cells(column, [[each] for each in checking], COLUMNS[column].check)
    assert [each for each in checking if "!" not in cells[each]] == checking, cells


def test_the_requirements_describe_what_the_commands_do():
    assert REQUIREMENTS.keys() == EXPECTED.keys()
    for name, requirements in REQUIREMENTS.items():
        assert [*requirements.cells] == [*Condition]
        for condition, cell in requirements.cells.items():
            found = [EXPECTED[name][e] for e, at in COLUMNS.items() if at.condition is condition]
            assert isinstance(cell, Ignore) == ({*found} == {"0"}), (name, condition)
            if isinstance(cell, Refuse):
                assert f"{cell.error.exit_code}!" in found, (name, condition)
