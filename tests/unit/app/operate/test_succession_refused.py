"""What a switch between two versions is refused for."""

from __future__ import annotations

import pytest

from onceflow.decisions.succession import Role, Stage
from onceflow.engine.clients.succession import Begun, names_of
from onceflow.errors import DataAtRisk
from onceflow.operate.succession import Progress, Version, refuse

OLD, NEW = Begun(), Begun("shop", renamed={"stays": "visits", "shop2.count": "shop.count"})


def progress(*, only_old=(), only_new=()):
    old = Version("shop", Role(Stage.SPEAKS, "shop-v2"), OLD, {}, {})
    new = Version("shop-v2", Role(Stage.FOLLOWS, "shop"), NEW, {}, {})
    return Progress(old, new, [], [*only_old], [*only_new], {})


def test_both_versions_find_the_names_of_the_other_one():
    assert names_of(OLD, "shop-v2", NEW) == {"visits": "stays", "shop.count": "shop2.count"}
    assert names_of(NEW, "shop", OLD) == {"stays": "visits", "shop2.count": "shop.count"}


def test_windows_that_may_have_another_name_are_asked_for():
    with pytest.raises(DataAtRisk, match="visits, and only shop-v2 has stays"):
        refuse(progress(only_old=["visits"], only_new=["stays"]), 0)
    refuse(progress(only_old=["visits"]), 0)
    refuse(progress(only_new=["stays"]), 0)


def test_sessions_that_would_be_missing_are_asked_for():
    with pytest.raises(DataAtRisk, match="session windows of visits close earlier in shop-v2"):
        refuse(progress()._replace(cut_sessions=("visits",)), 0)


def test_records_that_the_new_version_has_given_up_are_asked_for():
    with pytest.raises(DataAtRisk, match=r"dead-lettered .* 3 records"):
        refuse(progress(), 3)
