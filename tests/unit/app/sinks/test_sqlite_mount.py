"""A SQLite file on a network file system is refused before it is opened."""

from __future__ import annotations

import os

import pytest

from onceflow.operate.check.rules import FindingLevel
from onceflow.operate.check.runner import _check_sink_opens
from onceflow.sinks import SQLite
from onceflow.sinks.gid import Scope


@pytest.mark.parametrize(
    ("kind", "is_remote"),
    [("nfs4", True), ("cifs", True), ("fuse.sshfs", True), ("ext4", False), (None, False)],
)
async def test_only_the_mount_of_the_file_counts(tmp_path, monkeypatch, kind, is_remote):
    device, mounts = tmp_path.stat().st_dev, tmp_path / "mountinfo"
    number = f"{os.major(device)}:{os.minor(device)}"
    if kind:
        mounts.write_text(
            f"20 1 {number}0 / / rw - nfs nas:/root rw\n"
            f"21 20 {number} / {tmp_path} rw shared:1 - {kind} nas:/data rw\n"
        )
    monkeypatch.setattr("onceflow.sinks.sqlite_mount._MOUNT_TABLE", mounts)
    sink = SQLite(tmp_path / "x.db", table="t", create_table={"id": "INTEGER"})
    finding = await _check_sink_opens(sink, "t", Scope.of("cluster", "app"), 60)
    assert finding.level is (FindingLevel.FAILURE if is_remote else FindingLevel.OK)
    assert (f"network file system ({kind})" in repr(finding)) == is_remote
    assert (tmp_path / "x.db").exists() != is_remote
