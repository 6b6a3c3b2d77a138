"""Static member ids that workers derive from their data directories."""

from __future__ import annotations

import fcntl
import os
import shutil

from onceflow.engine.stores.static_member_id import StaticMemberId
from onceflow.environment import env


def taken(directory, given=None, app="shop"):
    """Return a holder of a name, and the name."""
    holder = StaticMemberId(directory, app)
    return holder, holder.acquire(given)


def test_the_next_worker_of_a_directory_reuses_the_member_id(tmp_path):
    first, name = taken(tmp_path)
    first.release()
    assert taken(tmp_path)[1] == name


def test_workers_that_share_a_directory_each_keep_their_own_member_id(tmp_path):
    holders, names = zip(*(taken(tmp_path) for _ in range(3)), strict=True)
    assert len({*names}) == 3
    for holder in holders:
        holder.release()
    again = [taken(tmp_path) for _ in range(3)]
    assert {name for _, name in again} == {*names}


def test_a_copied_directory_gets_a_new_member_id(tmp_path):
    holder, name = taken(tmp_path / "first")
    shutil.copytree(tmp_path / "first", tmp_path / "copy")
    holder.release()
    _, other = taken(tmp_path / "copy")
    assert other != name
    assert taken(tmp_path / "first")[1] == name


def test_another_application_does_not_take_the_member_id(tmp_path):
    first, name = taken(tmp_path)
    first.release()
    assert taken(tmp_path, app="other")[1] != name


def test_a_directory_that_cannot_store_member_ids_provides_none(tmp_path):
    (tmp_path / "names").touch()
    assert taken(tmp_path)[1] is None
    assert taken(tmp_path, "pod-1")[1] == "pod-1"


def test_a_subscription_change_since_the_last_use_of_a_member_id_is_detected(tmp_path):
    for given in (None, "pod-1"):
        first, _ = taken(tmp_path, given)
        assert not first.begin_subscription({"b": 4, "a": 4})  # nobody was known by this name
        first.confirm_subscription({"b": 4, "a": 4})
        first.release()

        second, _ = taken(tmp_path, given)
        assert not second.begin_subscription({"a": 4, "b": 4})
        assert second.begin_subscription({"a": 4})
        second.release()  # killed before the group knew

        third, _ = taken(tmp_path, given)
        assert third.begin_subscription({"a": 4})
        third.confirm_subscription({"a": 4})
        third.release()

        fourth, _ = taken(tmp_path, given)
        assert fourth.begin_subscription({"a": 6})  # partitions were added meanwhile
        fourth.release()


def test_a_worker_keeps_its_member_id_while_another_tests_the_lock(tmp_path, monkeypatch):
    (first, name), (other, _) = taken(tmp_path), taken(tmp_path)
    first.release()
    flock, probes = fcntl.flock, []

    def prolong(descriptor, operation):
        if operation != fcntl.LOCK_UN:
            flock(descriptor, operation)
            probes.append(os.dup(descriptor))

    with monkeypatch.context() as patch:
        patch.setattr(fcntl, "flock", prolong)
        assert not other.has_other_holders()
    monkeypatch.setattr(env, "sleep", lambda _: os.close(probes.pop()))
    assert first.acquire(None) == name
    assert other.has_other_holders()
