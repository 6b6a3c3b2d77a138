"""The files sink: protocol, layout, rolls, takeovers, and a crash at every step."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from harness.sinks.files_sink import (
    SCOPE,
    KillTiming,
    branch,
    crash_runs,
    hidden_directory,
    visible_files,
    visible_rows,
)
from onceflow.errors import (
    ConfigError,
    DataAtRisk,
    ParticipantUnavailable,
    SerializationError,
    Superseded,
)
from onceflow.ids import Incarnation
from onceflow.sinks.files import sink as files
from onceflow.sinks.files import transaction_files
from onceflow.sinks.files.formats import (
    SerializedDirectoryRows,
    encode_buffer_file,
    locate_buffer_file_sections,
    read_footer,
    read_section,
)
from onceflow.sinks.files.sink import Files
from onceflow.sinks.files.transaction_files import Location, SinkDirectoryInfo
from onceflow.sinks.participant import FinishOutcome, MarkerRow, Standing
from onceflow.sinks.row_conversion import Delete

W, V = Incarnation("w1"), Incarnation("v2")


@pytest.fixture(autouse=True)
def _no_rolls_by_the_clock(monkeypatch):
    """Each test rolls when it means to; on a slow disk the sink's own thread would come first."""
    monkeypatch.setattr(files, "FILES_ROLL_CHECK_S", 3600.0)


@pytest.fixture
def opened(tmp_path):
    """Opens sinks on one directory, and closes them at the end."""
    sinks: list[Files] = []

    def open_sink(**options) -> Files:
        sink = Files(tmp_path / "out", **options)
        sink.open(SCOPE)
        sinks.append(sink)
        return sink

    yield open_sink
    for sink in sinks:
        sink.close()


def put(sink: Files, commit_epoch: int, *values, incarnation: str = W) -> None:
    sink.prepare(branch(incarnation, commit_epoch), [sink.encode(value) for value in values])


def test_rows_are_invisible_until_they_are_committed_and_whole_afterwards(opened, tmp_path):
    sink = opened(roll_interval_s=0)
    put(sink, 1, {"n": 1}, [{"n": 2}, {"n": 3}])
    assert visible_files(tmp_path / "out") == []
    assert sink.branches() == [branch(W, 1)]
    assert sink.commit(branch(W, 1)) is FinishOutcome.DONE
    assert visible_rows(tmp_path / "out") == [{"n": 1}, {"n": 2}, {"n": 3}]
    assert sink.branches() == []
    assert sink.marker_row(W) == MarkerRow(1, Standing.ACTIVE)
    assert sink.commit(branch(W, 1)) is FinishOutcome.DONE
    assert len(visible_rows(tmp_path / "out")) == 3


def test_a_branch_that_is_rolled_back_leaves_nothing(opened, tmp_path):
    sink = opened(roll_interval_s=0)
    put(sink, 1, {"n": 1})
    sink.roll_back(branch(W, 1))
    sink.roll_back(branch(W, 1))
    assert sink.branches() == []
    assert sink.marker_row(W) is None
    assert sink.commit(branch(W, 1)) is FinishOutcome.MISSING
    assert visible_files(tmp_path / "out") == []


def test_an_epoch_without_rows_commits_its_marker_alone(opened, tmp_path):
    sink = opened(roll_interval_s=0)
    put(sink, 4)
    assert sink.branches() == [branch(W, 4)]
    assert sink.commit(branch(W, 4)) is FinishOutcome.DONE
    assert sink.marker_row(W) == MarkerRow(4, Standing.ACTIVE)
    assert visible_files(tmp_path / "out") == []


def test_a_committed_epoch_is_not_prepared_again(opened):
    sink = opened()
    put(sink, 2, {"n": 1})
    sink.commit(branch(W, 2))
    for late in (1, 2):
        with pytest.raises(Superseded, match="is already committed there"):
            put(sink, late, {"n": 1})
    assert sink.branches() == []


def test_a_process_that_commits_late_does_not_set_the_marker_row_back(
    opened, tmp_path, monkeypatch
):
    late, heir = opened(roll_interval_s=0), opened(roll_interval_s=0)
    for commit_epoch in (5, 6):
        put(late, commit_epoch, {"n": commit_epoch})
    marker = transaction_files.PreparedTransactionFiles._read_marker_epoch

    def overtaken(store, incarnation):
        seen = marker(store, incarnation)
        if store is late._opened.branches and heir.marker_row(W) is None:
            for commit_epoch in (5, 6):
                assert heir.commit(branch(W, commit_epoch)) is FinishOutcome.DONE
        return seen

    monkeypatch.setattr(transaction_files.PreparedTransactionFiles, "_read_marker_epoch", overtaken)
    late.commit(branch(W, 5))
    for sink in (late, heir):
        assert sink.marker_row(W) == MarkerRow(6, Standing.ACTIVE)
    put(heir, 7)
    heir.commit(branch(W, 7))
    markers = hidden_directory(tmp_path / "out", heir) / "markers" / W
    assert [path.name for path in markers.iterdir()] == ["7"], "they do not grow in number"
    assert visible_rows(tmp_path / "out") == [{"n": 5}, {"n": 6}]


def test_a_fenced_incarnation_cannot_prepare_and_its_branches_stay(opened, tmp_path):
    ours, taker = opened(roll_interval_s=0), opened(roll_interval_s=0)
    put(ours, 1, {"n": 1})
    taker.raise_marker(W)
    taker.raise_marker(W)
    assert taker.marker_row(W) == MarkerRow(0, Standing.RAISED)
    with pytest.raises(Superseded, match="was fenced"):
        put(ours, 2, {"n": 2})
    assert taker.branches() == [branch(W, 1)]
    assert taker.commit(branch(W, 1)) is FinishOutcome.DONE
    assert taker.marker_row(W) == MarkerRow(1, Standing.RAISED)
    assert visible_rows(tmp_path / "out") == [{"n": 1}]
    put(ours, 1, {"n": 9}, incarnation=V)
    assert ours.branches() == [branch(V, 1)]


def test_an_incarnation_that_never_prepared_can_be_fenced(opened):
    ours, taker = opened(), opened()
    taker.raise_marker(W)
    with pytest.raises(Superseded):
        put(ours, 1, {"n": 1})
    assert taker.branches() == []


def test_a_prepare_stalled_before_its_last_step_fails_after_fencing(opened, monkeypatch):
    ours, taker = opened(), opened()
    put(ours, 1, {"n": 1})
    ours.roll_back(branch(W, 1))
    rename = Path.rename

    def raised_meanwhile(path, target):
        if path.name.endswith(".staging"):
            taker.raise_marker(W)
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", raised_meanwhile)
    with pytest.raises(Superseded):
        put(ours, 2, {"n": 2})
    assert taker.branches() == []


def test_a_branch_stays_findable_while_fencing_moves_it(opened, monkeypatch, tmp_path):
    ours, taker = opened(roll_interval_s=0), opened()
    put(ours, 1, {"n": 1})
    rename = Path.rename

    def raised_meanwhile(path, target):
        if path.name == "1" and path.parent.parent.name == "prepared":
            taker.raise_marker(W)
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", raised_meanwhile)
    assert ours.commit(branch(W, 1)) is FinishOutcome.DONE
    assert visible_rows(tmp_path / "out") == [{"n": 1}]
    assert taker.branches() == []


def test_a_listing_finds_a_branch_that_fencing_moves_concurrently(opened, monkeypatch):
    ours, taker = opened(), opened()
    put(ours, 1, {"n": 1})
    entries = transaction_files._list_entries

    def raised_meanwhile(directory):
        if directory.name == W:
            taker.raise_marker(W)
        return entries(directory)

    monkeypatch.setattr(transaction_files, "_list_entries", raised_meanwhile)
    assert ours.branches() == [branch(W, 1)]


def test_another_application_sees_nothing_of_ours(opened, tmp_path):
    sink = opened()
    put(sink, 1, {"n": 1})
    other = Files(tmp_path / "out")
    other.open(type(SCOPE).of("cluster", "another"))
    assert other.branches() == []
    other.close()


def test_rows_go_to_the_directory_of_their_value_without_the_column(opened, tmp_path):
    sink = opened(roll_interval_s=0, partition_by="day")
    put(sink, 1, [{"day": "a/b=%", "n": 1}, {"day": None, "n": 2}, {"day": 7, "n": 3}])
    sink.commit(branch(W, 1))
    out = tmp_path / "out"
    found = {path.parent.name: path.read_text() for path in visible_files(out)}
    assert found == {
        "day=a%2Fb%3D%25": '{"n":1}\n',
        "day=__HIVE_DEFAULT_PARTITION__": '{"n":2}\n',
        "day=7": '{"n":3}\n',
    }


def test_sinks_that_share_a_directory_keep_the_rows_of_each_other(opened, tmp_path):
    """Also where one of them writes into a directory that the other made for a value."""
    whole = opened(roll_interval_s=0, name="whole")
    days = opened(roll_interval_s=0, partition_by="day", name="days")
    inner = Files(tmp_path / "out" / "day=1", roll_interval_s=0, name="inner")
    inner.open(SCOPE)
    for number, sink in enumerate((whole, days, inner)):
        put(sink, 1, {"day": 1, "n": number})
        sink.commit(branch(W, 1))
    inner.close()
    assert sorted(row["n"] for row in visible_rows(tmp_path / "out")) == [0, 1, 2]


def test_no_file_is_named_so_that_readers_skip_it(opened, tmp_path):
    sink = opened(roll_interval_s=0)
    put(sink, 1, {"n": 1}, incarnation="_w")
    sink.commit(branch("_w", 1))
    (file,) = visible_files(tmp_path / "out")
    assert file.name[0] not in "._"


@pytest.mark.parametrize(
    ("value", "says"),
    [
        ({"n": 1}, "has no column 'day'"),
        ({"day": 1.5}, "cannot be used as a directory name"),
        ({"day": ""}, "cannot be used as a directory name"),
        ({"day": "x" * 300}, "too long"),
        ({"day": 1, "n": object()}, "written as JSON"),
        ({"day": 1, "n": None, "x": [{"y": float("nan")}]}, "NaN"),
        ({"day": "\ud800"}, "cannot be used as a directory name"),
        (Delete(1), "append-only"),
        (3, "cannot convert .* to a row"),
    ],
)
def test_a_value_that_cannot_be_written_is_rejected_at_once(tmp_path, value, says):
    with pytest.raises(SerializationError, match=says):
        Files(tmp_path, partition_by="day").encode(value)


@pytest.mark.parametrize(
    "options",
    [
        {"format": "csv"},
        {"format": "parquet"},
        {"schema": {"n": int}},
        {"format": "parquet", "schema": 3},
        {"format": "parquet", "schema": {"n": int}, "partition_by": "day"},
        {"partition_by": "_day"},
        {"roll_rows": 0},
        {"location": "somewhere"},
        {"name": "Too Long And Wrong"},
        {"name": "_skipped"},
    ],
)
def test_a_wrong_argument_is_rejected(tmp_path, options):
    with pytest.raises(ConfigError):
        Files(tmp_path, **options)


def test_names_differ_by_directory_and_format(tmp_path):
    schema = {"n": int}
    names = {
        Files(tmp_path / "a").name,
        Files(tmp_path / "b").name,
        Files(tmp_path / "a", format="parquet", schema=schema).name,
        Files(tmp_path / "a", name="mine").name,
    }
    assert len(names) == 4
    assert "mine" in names


def test_a_damaged_segment_is_data_at_risk_wherever_it_is_damaged(tmp_path):
    path = tmp_path / "segment"
    chunks = encode_buffer_file(
        "json",
        {"a": SerializedDirectoryRows(2, b"1\n2\n"), "b": SerializedDirectoryRows(1, b"3\n")},
    )
    whole = b"".join(chunks)
    path.write_bytes(whole)
    assert [section.rows for section in read_footer(path).sections] == [2, 1]
    pieces = list(locate_buffer_file_sections(read_footer(path)))
    assert [read_section(path, piece) for piece in pieces] == [b"1\n2\n", b"3\n"]
    for position in range(len(whole)):
        path.write_bytes(whole[:position] + bytes([whole[position] ^ 1]) + whole[position + 1 :])
        with pytest.raises(DataAtRisk, match="damaged"):
            assert [
                read_section(path, piece)
                for piece in locate_buffer_file_sections(read_footer(path))
            ]
        path.write_bytes(whole[:position])
        with pytest.raises(DataAtRisk, match="damaged"):
            read_footer(path)


def test_a_damaged_segment_stops_the_sink_instead_of_losing_rows(opened, tmp_path):
    sink = opened(roll_interval_s=3600)
    put(sink, 1, {"n": 1})
    sink.commit(branch(W, 1))
    (segment,) = (hidden_directory(tmp_path / "out", sink) / "waiting").iterdir()
    segment.write_bytes(segment.read_bytes()[:-1])
    roller = sink._opened.roller
    with pytest.raises(DataAtRisk):
        roller.write_due_rows_to_files(0.0)
    for trouble, raised in (
        (DataAtRisk("damaged"), DataAtRisk),
        (KeyError("a bug"), KeyError),
        (OSError(28, "No space left on device"), ParticipantUnavailable),
    ):
        sink._opened._roll_error = trouble
        with pytest.raises(raised):
            put(sink, 2, {"n": 2})


def test_a_full_disk_is_unavailable_and_leaves_no_part_of_a_branch(opened, tmp_path, monkeypatch):
    sink = opened()
    with monkeypatch.context() as patched:

        def full(descriptor):
            raise OSError(28, "No space left on device")

        patched.setattr(os, "fsync", full)
        with pytest.raises(ParticipantUnavailable, match="No space"):
            put(sink, 1, {"n": 1})
    assert sink.branches() == []
    put(sink, 2, {"n": 2})
    assert sink.branches() == [branch(W, 2)]


def test_closing_writes_pending_rows_to_files(tmp_path):
    sink = Files(tmp_path / "out", roll_interval_s=3600)
    sink.open(SCOPE)
    sink.open(SCOPE)
    put(sink, 1, {"n": 1})
    sink.commit(branch(W, 1))
    assert visible_files(tmp_path / "out") == []
    sink.close()
    sink.close()
    assert visible_rows(tmp_path / "out") == [{"n": 1}]
    put(sink, 2, {"n": 2})
    assert sink.commit(branch(W, 2)) is FinishOutcome.DONE
    sink.open(SCOPE)
    sink.close()
    assert visible_rows(tmp_path / "out") == [{"n": 1}, {"n": 2}]


def test_a_sink_is_opened_before_it_is_used(tmp_path):
    with pytest.raises(ConfigError, match="before it was opened"):
        Files(tmp_path).branches()


def test_each_name_is_synced_after_its_contents_before_a_prepare_returns(opened, monkeypatch):
    sink = opened()
    put(sink, 1)
    sink.roll_back(branch(W, 1))
    calls: list[str] = []
    rename, fsync = Path.rename, os.fsync

    def told(what, call):
        def tell(*args):
            calls.append(what(*args))
            return call(*args)

        return tell

    kinds = {True: "directory", False: "file"}
    monkeypatch.setattr(Path, "rename", told(lambda path, target: "rename", rename))
    monkeypatch.setattr(
        os, "fsync", told(lambda fd: kinds[Path(f"/proc/self/fd/{fd}").is_dir()], fsync)
    )
    put(sink, 2, {"n": 1})
    assert calls == ["file", "rename", "directory"]


def test_a_local_directory_is_bound_to_its_host(tmp_path, monkeypatch):
    ours = transaction_files.verify_sink_directory(tmp_path, Location.LOCAL, "here")
    assert ours == SinkDirectoryInfo(ours.identity, Location.LOCAL, "here")
    assert transaction_files.verify_sink_directory(tmp_path, Location.LOCAL, "here") == ours
    with pytest.raises(
        ConfigError, match="belongs to the host here, but this worker runs on there"
    ):
        transaction_files.verify_sink_directory(tmp_path, Location.LOCAL, "there")
    shared = transaction_files.verify_sink_directory(tmp_path, Location.SHARED, "there")
    assert shared.identity == ours.identity
    with pytest.raises(ConfigError, match='previously used with location="shared"'):
        transaction_files.verify_sink_directory(tmp_path, Location.LOCAL, "here")
    assert transaction_files.read_host_identity()
    monkeypatch.setattr(transaction_files, "_MACHINE_ID", tmp_path / "absent")
    assert transaction_files.read_host_identity()


def test_two_workers_know_that_they_see_the_same_directory(opened, tmp_path):
    one, two = opened(), opened(partition_by="day", name="another")
    elsewhere = Files(tmp_path / "elsewhere")
    elsewhere.open(SCOPE)
    assert one.place == two.place != elsewhere.place
    elsewhere.close()


def test_an_unwritable_directory_is_reported_immediately(tmp_path):
    (tmp_path / "out").write_text("a file")
    with pytest.raises(ConfigError, match="file sink cannot use the directory"):
        Files(tmp_path / "out").open(SCOPE)


EPOCHS = 3
"""Of the process that is killed: epoch 2 is one that Kafka aborted."""


def lived(directory: Path, interval_s: float, say) -> None:
    """What the process does that is killed."""
    sink = Files(directory, partition_by="p", roll_interval_s=interval_s, name="same")
    sink.open(SCOPE)
    for commit_epoch in range(1, EPOCHS + 1):
        put(sink, commit_epoch, [{"p": p, "n": commit_epoch} for p in "ab"])
        if commit_epoch == 2:
            sink.roll_back(branch(W, commit_epoch))
            continue
        say(f"decided {commit_epoch}")
        assert sink.commit(branch(W, commit_epoch)) is FinishOutcome.DONE
    sink.close()


def inherited(directory: Path, interval_s: float, said: list[str]) -> None:
    """What the next owner does: finish, raise, look again, and roll what lies still."""
    sink = Files(directory, partition_by="p", roll_interval_s=interval_s, name="same")
    sink.open(SCOPE)
    for _ in range(2):
        for each in sink.branches():
            if f"decided {each.commit_epoch}" in said:
                assert sink.commit(each) is FinishOutcome.DONE
            else:
                sink.roll_back(each)
        sink.raise_marker(W)
    assert sink.branches() == []
    last = max(expected_of(said), default=0)
    assert sink.marker_row(W) == MarkerRow(last, Standing.RAISED)
    for now_s in (1e10, 2e10):
        sink._opened.roller.write_due_rows_to_files(now_s)
    sink.close()


def expected_of(said: list[str]) -> list[int]:
    return sorted([epoch for epoch in range(1, EPOCHS + 1) if f"decided {epoch}" in said] * 2)


def numbers(directory: Path) -> list[int]:
    return sorted(row["n"] for row in visible_rows(directory))


@pytest.mark.parametrize(
    ("moment", "interval_s", "calls"),
    [(KillTiming.BEFORE, 0, 80), (KillTiming.BEFORE, 3600, 60), (KillTiming.TORN, 0, 10)],
)
def test_a_crash_at_any_call_neither_loses_nor_duplicates_rows(
    tmp_path, moment, interval_s, calls, monkeypatch
):
    monkeypatch.setattr(os, "fsync", lambda _: None)
    at = [tmp_path / "0"]
    for said in crash_runs(lambda say: lived(at[-1], interval_s, say), moment):
        before = visible_rows(at[-1]) if at[-1].exists() else []
        inherited(at[-1], interval_s, said)
        assert numbers(at[-1]) == expected_of(said)
        assert all(row in visible_rows(at[-1]) for row in before)
        at.append(tmp_path / str(len(at)))
    assert len(at) > calls


def test_a_crash_of_the_next_owner_too_neither_loses_nor_duplicates_rows(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)
    left, at = tmp_path / "left", tmp_path / "again"
    deaths = 0
    for said in crash_runs(lambda say: lived(left, 0, say), KillTiming.BEFORE, stride=11):
        shutil.copytree(left, at)
        for _ in crash_runs(lambda _, known=said: inherited(at, 0, known), KillTiming.BEFORE, 3):
            inherited(at, 0, said)
            assert numbers(at) == expected_of(said)
            shutil.rmtree(at)
            shutil.copytree(left, at)
            deaths += 1
        shutil.rmtree(at)
        shutil.rmtree(left)
    assert deaths > 60
