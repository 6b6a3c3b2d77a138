from typing import Annotated

import pytest
import typer

from onceflow.cli.accept_option import accept_option, complete_accept_options
from onceflow.decisions.harms import Harm, HarmName, list_accepted_harms, list_refusals
from onceflow.errors import ConfigError

command = typer.Typer()


@command.command()
def replay(
    target: str,
    accept: Annotated[list[str] | None, accept_option(HarmName.LATE, HarmName.SUPERSEDED)] = None,
):
    return target, accept


def run(line):
    return command(complete_accept_options(line.split()), standalone_mode=False)


@pytest.mark.parametrize(
    ("line", "accepted"),
    [
        ("shop:app", []),
        ("shop:app --accept late", ["late"]),
        ("--accept=late shop:app", ["late"]),
        ("--accept late --accept superseded shop:app", ["late", "superseded"]),
        ("shop:app --accept", ["late", "superseded"]),
        ("--accept shop:app", ["late", "superseded"]),
    ],
)
def test_accept_takes_names_or_means_every_harm(line, accepted):
    assert run(line) == ("shop:app", accepted)


@pytest.mark.parametrize("name", ["lat", "lost_input"])
def test_accept_rejects_a_name_that_the_command_cannot_cause(name):
    with pytest.raises(ConfigError, match="takes: late, superseded"):
        run(f"shop:app --accept {name}")


def test_accepting_one_harm_leaves_the_others_refused():
    harms = [Harm(HarmName.LATE, "It is late."), Harm(HarmName.SUPERSEDED, "It is old.")]

    assert list_refusals(harms, ["late"]) == [
        "It is old. If that is intended, add --accept superseded."
    ]
    assert list_accepted_harms(harms, ["late"]) == ["Accepted late: It is late."]
