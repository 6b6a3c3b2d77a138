"""Other users of the host cannot read the files that hold records or table entries."""

from __future__ import annotations

import os
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from onceflow.engine.stores.static_member_id import StaticMemberId
from onceflow.errors import OnceflowError
from onceflow.operate.replay.saved_results import read_saved_header
from onceflow.operate.savepoint.storage import SavepointStorage
from onceflow.operate.stopped_app.inspection import find_store_directories
from onceflow.state.data_files import open_private_file
from onceflow.state.store_directory import StoreDirectory
from onceflow.supervisor.embedded_coordinator import find_running_coordinator


@pytest.fixture(autouse=True)
def usual_umask():
    previous = os.umask(0o022)
    yield
    os.umask(previous)


def mode(path):
    return path.stat().st_mode & 0o777


def test_a_worker_restricts_existing_stores_but_not_their_parent(tmp_path):
    stores = tmp_path / "data" / "onceflow"
    stores.mkdir(parents=True)
    member = StaticMemberId(stores, "shop")
    member.acquire(None)
    member.release()
    StoreDirectory(stores / "0").release()
    assert [mode(each) for each in (stores.parent, stores, stores / "0")] == [0o755, 0o700, 0o700]


def test_a_savepoint_is_private_inside_a_shared_directory(tmp_path):
    root = tmp_path / "backups" / "monday"
    SavepointStorage(str(root)).write("tables/totals.parquet", b"entries")
    paths = (root.parent, root, root / "tables", root / "tables" / "totals.parquet")
    assert [*map(mode, paths)] == [0o755, 0o700, 0o700, 0o600]


def test_a_replaced_file_becomes_private(tmp_path):
    path = tmp_path / "saved.jsonl"
    path.write_text("earlier results")
    with open_private_file(path) as file:
        file.write(b"new")
    assert (mode(path), path.read_bytes()) == (0o600, b"new")


@contextmanager
def without_access(directory):
    """Treat this process as a user who does not own a directory."""
    user = os.geteuid()
    directory.chmod(0)
    os.seteuid(user or 65534)  # Modes do not bind root.
    try:
        yield
    finally:
        os.seteuid(user)
        directory.chmod(0o700)


def find_stores(directory):
    conf = SimpleNamespace(datadir=directory, appdir=directory / "v1")
    return find_store_directories(SimpleNamespace(conf=conf))


@pytest.mark.parametrize(
    "read",
    [
        lambda directory: SavepointStorage(str(directory)).read("manifest.json"),
        lambda directory: SavepointStorage(str(directory)).list_children(),
        lambda directory: read_saved_header(directory / "saved.jsonl"),
        find_stores,
        find_running_coordinator,
    ],
)
def test_another_user_is_told_how_to_get_access(tmp_path, read):
    SavepointStorage(str(tmp_path)).write("manifest.json", b"{}")
    with without_access(tmp_path), pytest.raises(OnceflowError, match=r"as that user.*chmod"):
        read(tmp_path)
