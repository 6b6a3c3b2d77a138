"""Names that data directories give their workers in the consumer group."""

from __future__ import annotations

import shutil

from onceflow.engine.stores.static_member_id import LastingName


def taken(directory, given=None, app="shop"):
    """Return a holder of a name, and the name."""
    holder = LastingName(directory, app)
    return holder, holder.take(given)


def test_the_next_worker_of_a_directory_has_the_name_of_the_last(tmp_path):
    first, name = taken(tmp_path)
    first.release()
    assert taken(tmp_path)[1] == name


def test_workers_that_share_a_directory_have_a_name_each_and_keep_them(tmp_path):
    holders, names = zip(*(taken(tmp_path) for _ in range(3)), strict=True)
    assert len({*names}) == 3
    for holder in holders:
        holder.release()
    again = [taken(tmp_path) for _ in range(3)]
    assert {name for _, name in again} == {*names}


def test_a_copied_directory_makes_a_name_of_its_own(tmp_path):
    holder, name = taken(tmp_path / "first")
    shutil.copytree(tmp_path / "first", tmp_path / "copy")
    holder.release()
    _, other = taken(tmp_path / "copy")
    assert other != name
    assert taken(tmp_path / "first")[1] == name


def test_another_application_does_not_take_the_name(tmp_path):
    first, name = taken(tmp_path)
    first.release()
    assert taken(tmp_path, app="other")[1] != name


def test_a_directory_that_cannot_keep_names_gives_none(tmp_path):
    (tmp_path / "names").touch()
    assert taken(tmp_path)[1] is None
    assert taken(tmp_path, "pod-1")[1] == "pod-1"


def test_topics_that_the_last_process_of_a_name_did_not_read_are_noticed(tmp_path):
    for given in (None, "pod-1"):
        first, _ = taken(tmp_path, given)
        assert not first.begins_to_read({"b": 4, "a": 4})  # nobody was known by this name
        first.reads({"b": 4, "a": 4})
        first.release()

        second, _ = taken(tmp_path, given)
        assert not second.begins_to_read({"a": 4, "b": 4})
        assert second.begins_to_read({"a": 4})
        second.release()  # killed before the group knew

        third, _ = taken(tmp_path, given)
        assert third.begins_to_read({"a": 4})
        third.reads({"a": 4})
        third.release()

        fourth, _ = taken(tmp_path, given)
        assert fourth.begins_to_read({"a": 6})  # partitions were added meanwhile
        fourth.release()
