"""File rolls: when rows become files, and which worker writes them after errors and crashes."""

from __future__ import annotations

import os
import shutil
import time
from pathlib import Path

import pytest

from harness.sinks.files_sink import branch, visible_files
from onceflow.ids import Incarnation
from onceflow.limits import FILES_ADOPT_S
from onceflow.sinks.files import formats, rolling
from onceflow.sinks.files.formats import SerializedDirectoryRows, encode_buffer_file
from onceflow.sinks.files.rolling import FileRoller, FileRolloverLimits
from onceflow.sinks.files.transaction_files import PreparedTransactionFiles

W, V = Incarnation("w1"), Incarnation("v2")


def committed(
    directory: Path, roller: FileRoller, incarnation: str, commit_epoch: int, *lines: str
):
    """Commit lines without a sink, as rows of the directory itself."""
    store = PreparedTransactionFiles(directory)
    store.create_directories()
    roller.create_directory()
    packed = "".join(f"{line}\n" for line in lines).encode()
    at = branch(incarnation, commit_epoch)
    store.prepare(at, encode_buffer_file("json", {"": SerializedDirectoryRows(len(lines), packed)}))
    store.commit_branch(at)
    os.utime(store.waiting / f"{incarnation}.{commit_epoch}", (0.0, 0.0))


@pytest.fixture
def roller(tmp_path) -> FileRoller:
    return roller_of(tmp_path, "me")


def roller_of(tmp_path: Path, token: str) -> FileRoller:
    limits = FileRolloverLimits(rows=3, size_bytes=100, interval_s=60.0)
    root = tmp_path / "root"
    return FileRoller(tmp_path / "out", root, limits, token, PreparedTransactionFiles(root), "sink")


def shown(tmp_path: Path) -> str:
    return "".join(path.read_text() for path in visible_files(tmp_path / "out"))


def test_rows_wait_for_enough_of_them_and_keep_their_order(roller, tmp_path):
    roller.adopt_rows_of_worker_instance(W)
    committed(tmp_path / "root", roller, W, 9, "1")
    committed(tmp_path / "root", roller, W, 10, "2")
    roller.write_due_rows_to_files(0.0)
    assert shown(tmp_path) == ""
    committed(tmp_path / "root", roller, W, 11, "3")
    roller.write_due_rows_to_files(1.0)
    assert shown(tmp_path) == "1\n2\n3\n"
    names = [path.name for path in visible_files(tmp_path / "out")]
    assert names == ["sink-w1-000000000009-0.jsonl"]
    assert list((tmp_path / "root" / "rolling").iterdir()) == []


def test_rows_become_a_file_when_they_are_many_bytes_or_have_waited_long(roller, tmp_path):
    roller.adopt_rows_of_worker_instance(W)
    committed(tmp_path / "root", roller, W, 1, "x" * 120)
    roller.write_due_rows_to_files(0.0)
    assert len(visible_files(tmp_path / "out")) == 1
    committed(tmp_path / "root", roller, W, 2, "y")
    roller.write_due_rows_to_files(1.0)
    roller.write_due_rows_to_files(59.0)
    assert len(visible_files(tmp_path / "out")) == 1
    roller.write_due_rows_to_files(60.0)
    assert len(visible_files(tmp_path / "out")) == 2


def test_rows_of_another_worker_are_taken_when_they_are_long_overdue(roller, tmp_path):
    roller.adopt_rows_of_worker_instance(W)
    committed(tmp_path / "root", roller, V, 1, "1", "2", "3", "4")
    roller.write_due_rows_to_files(0.0)
    roller.write_due_rows_to_files(60.0 + FILES_ADOPT_S - 0.1)
    assert shown(tmp_path) == ""
    roller.write_due_rows_to_files(60.0 + FILES_ADOPT_S)
    assert shown(tmp_path) == "1\n2\n3\n4\n"


def test_a_stopping_worker_also_rolls_overdue_rows_of_other_workers(roller, tmp_path):
    roller.adopt_rows_of_worker_instance(W)
    committed(tmp_path / "root", roller, W, 1, "1")
    committed(tmp_path / "root", roller, V, 1, "2")
    roller.write_rows_on_shutdown(59.0)
    assert shown(tmp_path) == "1\n"
    roller.write_rows_on_shutdown(60.0)
    assert shown(tmp_path) == "2\n1\n"


def test_rows_of_a_fenced_worker_are_adopted_even_after_restarts(roller, tmp_path):
    for dead, line in ((V, "1"), (W, "2")):
        committed(tmp_path / "root", roller, dead, 1, line)
        roller.write_due_rows_to_files(59.0)
        assert line not in shown(tmp_path)
        PreparedTransactionFiles(tmp_path / "root").fence(dead)
        if dead == V:
            roller_of(tmp_path, "next").write_due_rows_to_files(60.0)
        else:
            roller_of(tmp_path, "last").write_own_rows_to_files()
        assert line in shown(tmp_path)


def test_a_roll_is_resumed_after_an_error(roller, tmp_path, monkeypatch):
    roller.adopt_rows_of_worker_instance(W)
    committed(tmp_path / "root", roller, W, 1, "1", "2", "3")
    with monkeypatch.context() as patched:

        def full(descriptor):
            raise OSError(28, "No space left on device")

        patched.setattr(os, "fsync", full)
        with pytest.raises(OSError, match="No space"):
            roller.write_due_rows_to_files(0.0)
    assert shown(tmp_path) == ""
    roller.write_due_rows_to_files(1.0)
    assert shown(tmp_path) == "1\n2\n3\n"


def test_a_stalled_roller_creates_no_duplicate_files(roller, tmp_path, monkeypatch):
    """Another roller takes over the roll during the build, and finishes it."""
    roller.adopt_rows_of_worker_instance(W)
    committed(tmp_path / "root", roller, W, 1, "1", "2", "3")
    other = roller_of(tmp_path, "other")
    build = FileRoller._write_output_files

    def stopped(self, home, names):
        made = build(self, home, names)
        if self is roller:
            other.write_due_rows_to_files(0.0)
            other.write_due_rows_to_files(FILES_ADOPT_S)
            assert shown(tmp_path) == "1\n2\n3\n"
        return made

    monkeypatch.setattr(FileRoller, "_write_output_files", stopped)
    roller.write_due_rows_to_files(0.0)
    roller.write_due_rows_to_files(1.0)
    assert shown(tmp_path) == "1\n2\n3\n"
    assert list((tmp_path / "root" / "rolling").iterdir()) == []


def test_a_file_that_a_reader_removed_is_not_recreated(roller, tmp_path, monkeypatch):
    roller.adopt_rows_of_worker_instance(W)
    committed(tmp_path / "root", roller, W, 1, "1", "2", "3")
    with monkeypatch.context() as patched:

        def dies(self, home, made):
            publish(self, home, made)
            raise OSError(5, "died")

        publish = FileRoller._publish_file
        patched.setattr(FileRoller, "_publish_file", dies)
        with pytest.raises(OSError, match="died"):
            roller.write_due_rows_to_files(0.0)
    shutil.rmtree(tmp_path / "out")
    roller.write_due_rows_to_files(1.0)
    assert visible_files(tmp_path / "out") == []


@pytest.mark.parametrize(
    ("owner", "moment"),
    [(FileRoller, "_write_output_files"), (FileRoller, "_publish_file"), (Path, "rmdir")],
)
def test_a_claim_that_arrives_late_is_no_part_of_the_roll_and_not_lost(
    roller, tmp_path, monkeypatch, owner, moment
):
    """The claim arrives while files are built, after the manifest is written, or after it is
    removed.
    """
    roller.adopt_rows_of_worker_instance(W)
    committed(tmp_path / "root", roller, W, 1, "1", "2", "3")
    store, usual = PreparedTransactionFiles(tmp_path / "root"), getattr(owner, moment)
    arrived: list[str] = []

    def arriving(*arguments):
        if not arrived:
            arrived.append("w1.2")
            committed(tmp_path / "root", roller, W, 2, "4")
            (home,) = (tmp_path / "root" / "rolling").iterdir()
            (store.waiting / "w1.2").rename(home / "w1.2")
        return usual(*arguments)

    monkeypatch.setattr(owner, moment, arriving)
    if moment == "rmdir":
        with pytest.raises(OSError, match="not empty"):
            roller.write_due_rows_to_files(0.0)
    else:
        roller.write_due_rows_to_files(0.0)
    assert shown(tmp_path) == "1\n2\n3\n"
    assert arrived
    roller.write_due_rows_to_files(60.0)
    assert shown(tmp_path) == "1\n2\n3\n4\n"
    assert list((tmp_path / "root" / "rolling").iterdir()) == []


def test_a_slow_roll_is_not_taken_over_while_it_makes_progress(roller, tmp_path, monkeypatch):
    roller.adopt_rows_of_worker_instance(W)
    for commit_epoch in range(1, 5):
        committed(tmp_path / "root", roller, W, commit_epoch, str(commit_epoch))
    other, read_piece = roller_of(tmp_path, "other"), rolling.read_section
    taken: list[str] = []
    clock_s = [0.0]

    def slow(path, piece):
        clock_s[0] += FILES_ADOPT_S
        time.sleep(0.02)  # longer than a step of the file system's clock
        other.write_due_rows_to_files(clock_s[0])
        return read_piece(path, piece)

    def noted(self, name):
        taken.append(name)

    monkeypatch.setattr(rolling, "read_section", slow)
    monkeypatch.setattr(rolling, "FILES_ROLL_CHECK_S", 0.0)
    monkeypatch.setattr(FileRoller, "_take_over_roll", noted)
    roller.write_due_rows_to_files(0.0)
    assert clock_s[0] == 4 * FILES_ADOPT_S
    assert taken == []
    assert shown(tmp_path) == "1\n2\n3\n4\n"


def test_each_footer_is_read_once_however_many_directories_there_are(roller, tmp_path, monkeypatch):
    roller.create_directory()
    store = PreparedTransactionFiles(tmp_path / "root")
    store.create_directories()
    for commit_epoch in (1, 2, 3):
        rows = {f"p={number}": SerializedDirectoryRows(1, b"1\n") for number in range(20)}
        store.prepare(branch(W, commit_epoch), encode_buffer_file("json", rows))
        store.commit_branch(branch(W, commit_epoch))
    read: list[str] = []
    read_footer = formats.read_footer

    def counted(path):
        read.append(path.name)
        return read_footer(path)

    for module in (rolling, formats):
        monkeypatch.setattr(module, "read_footer", counted)
    roller.adopt_rows_of_worker_instance(W)
    roller.write_own_rows_to_files()
    assert read == ["w1.1", "w1.2", "w1.3"]
    assert shown(tmp_path) == "1\n" * 60


@pytest.mark.parametrize("manifest_arrives", [False, True])
def test_a_roll_takeover_first_deletes_output_files_only_if_they_are_incomplete(
    roller, tmp_path, monkeypatch, manifest_arrives
):
    roller.adopt_rows_of_worker_instance(W)
    committed(tmp_path / "root", roller, W, 1, "1", "2", "3")
    rename, exists = Path.rename, Path.exists

    def dies(path, target):
        if path.name.startswith(".manifest"):
            raise OSError(5, "died")
        return rename(path, target)

    with monkeypatch.context() as patched:
        patched.setattr(Path, "rename", dies)
        with pytest.raises(OSError, match="died"):
            roller.write_due_rows_to_files(0.0)
    (home,) = (tmp_path / "root" / "rolling").iterdir()
    before = {path.name for path in home.glob("*.out")}
    assert before
    other = roller_of(tmp_path, "other")
    build, built = FileRoller._write_output_files, []

    def emptied(self, at, names):
        built.append({path.name for path in at.glob("*")})
        return build(self, at, names)

    def arriving(path):
        found = exists(path)
        if manifest_arrives and path.name == "manifest" and not found:
            for late in path.parent.glob(".manifest.*"):
                rename(late, path)
        return found

    monkeypatch.setattr(FileRoller, "_write_output_files", emptied)
    monkeypatch.setattr(Path, "exists", arriving)
    other.write_due_rows_to_files(0.0)
    other.write_due_rows_to_files(FILES_ADOPT_S)
    assert built == ([] if manifest_arrives else [{"w1.1"}])
    assert shown(tmp_path) == "1\n2\n3\n"
    assert list((tmp_path / "root" / "rolling").iterdir()) == []
