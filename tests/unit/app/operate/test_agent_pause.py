"""A pause reaches the agent, under whichever module name the workers have imported it."""

from __future__ import annotations

import pytest

from onceflow.errors import ConfigError
from onceflow.operate.agent_pause import DeployedAgents, resolve_agent_names


def resolve(agent, declared, published, paused=""):
    deployed = DeployedAgents(frozenset(published.split()), frozenset(paused.split()))
    return " ".join(resolve_agent_names(agent, {*declared.split()}, deployed))


@pytest.mark.parametrize(
    ("agent", "declared", "published", "expected"),
    [
        ("add", "shop.add", "shop.add src.shop.add", "shop.add"),
        ("add", "shop.add", "__main__.add __main__.readd", "__main__.add shop.add"),
        ("src.a.add", "src.a.add src.b.add", "a.add b.add", "a.add src.a.add"),
        ("src.shop.add", "shop.add", "src.shop.add", "src.shop.add"),
        ("new.add", "new.add shop.add", "shop.add", "new.add"),
        ("add", "shop.add", "", "shop.add"),
    ],
)
def test_the_name_of_the_workers_comes_first(agent, declared, published, expected):
    assert resolve(agent, declared, published) == expected


def test_a_resume_covers_the_name_that_an_earlier_command_had():
    paused = "a.add src.a.add b.add src.b.add"
    assert resolve("a.add", "a.add b.add", "a.add b.add", paused) == "a.add src.a.add"


def test_an_ambiguous_name_is_rejected():
    with pytest.raises(ConfigError, match=r"Use a full name: a\.add, b\.add"):
        resolve("add", "shop.add", "a.add b.add")
