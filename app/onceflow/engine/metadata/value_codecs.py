"""The stored formats of metadata values. A new kind uses `json`."""

from __future__ import annotations

from typing import Any

import msgspec
import orjson

from onceflow.decisions.commit.offset_metadata_codec import OffsetBackupRecord
from onceflow.decisions.recreated_topic_detection import RecordedTopicIdentity
from onceflow.decisions.upgrade.cutover import (
    UpgradeRole,
    UpgradeStage,
    WindowClosingProgress,
    Windows,
)
from onceflow.engine.metadata.records import ValueCodec
from onceflow.engine.metadata.values import (
    AppVersionInfo,
    DeadLetterBitmap,
    DeadLetterLocation,
    KeyFormatRecord,
    StoredRelease,
    WorkerRecord,
    WorkerUpgradeReport,
)


def _pack(
    name: str = "", number: int = 0, text: str = "", tables: tuple[str, ...] | None = None
) -> OffsetBackupRecord:
    return OffsetBackupRecord(name, number, text, is_last=False, tables=tables)


def json[V](value_type: type[V]) -> ValueCodec[V]:
    """Return the codec that stores a value as JSON."""
    return ValueCodec(
        lambda value: _pack(text=msgspec.json.encode(value, order="deterministic").decode()),
        lambda at: msgspec.json.decode(at.metadata, type=value_type),
    )


def _decode_worker(at: OffsetBackupRecord) -> WorkerRecord:
    url, _, web_url = at.metadata.partition(" ")
    return WorkerRecord(at.topic_id, url, web_url, at.tables, at.offset)


def _decode_version_info(at: OffsetBackupRecord) -> AppVersionInfo:
    sends, renamed = orjson.loads(at.metadata or "[[],{}]")
    return AppVersionInfo(at.topic_id, frozenset(sends), renamed)


def _encode_progress(closed: WindowClosingProgress) -> list[object]:
    (*windows, grid), count, clocks_ms, ends_ms = closed
    return [windows, count, [*clocks_ms.items()], *([grid, [*ends_ms.items()]] if grid else [])]


def _decode_progress(stored: list[Any]) -> WindowClosingProgress:
    (lag_ms, step_ms), count, clocks_ms, *rest = stored
    grid, ends_ms = rest or ((), ())
    windows = Windows(lag_ms, step_ms, tuple(grid))
    return WindowClosingProgress(
        windows, count, dict(clocks_ms), {n: (a, b) for n, (a, b) in ends_ms}
    )


def _encode_report(report: WorkerUpgradeReport) -> OffsetBackupRecord:
    closed = {table: _encode_progress(each) for table, each in report.closed.items()}
    text = orjson.dumps([report.is_done, report.between, closed]).decode()
    return _pack(report.incarnation, report.number, text, report.waiting)


def _decode_report(at: OffsetBackupRecord) -> WorkerUpgradeReport:
    is_done, between, tables = orjson.loads(at.metadata)
    closed = {name: _decode_progress(each) for name, each in tables.items()}
    return WorkerUpgradeReport(at.topic_id, at.offset, is_done, tuple(between), closed, at.tables)


def _encode_dead_letters(failures: list[DeadLetterLocation]) -> OffsetBackupRecord:
    rows = [msgspec.structs.astuple(each)[: None if each.original else -1] for each in failures]
    return _pack(text=msgspec.json.encode(rows).decode())


POSITION = ValueCodec[OffsetBackupRecord](lambda at: at, lambda at: at)
FLAG = ValueCodec[bool](lambda _: _pack(), lambda _: True)
"""The value is always True: the key says it all."""
NAME = ValueCodec[str](_pack, lambda at: at.topic_id)
NUMBER = ValueCodec[int](lambda number: _pack(number=number), lambda at: at.offset)
WORDS = ValueCodec[list[str]](
    lambda words: _pack(text=" ".join(words)), lambda at: at.metadata.split()
)
IDENTITY = ValueCodec[RecordedTopicIdentity](
    lambda topic: _pack(*topic), lambda at: RecordedTopicIdentity(at.topic_id, at.offset)
)
WORKER = ValueCodec[WorkerRecord](
    lambda at: _pack(at.incarnation, at.revision, f"{at.url} {at.web_url}", at.tables),
    _decode_worker,
)
RELEASE = ValueCodec[StoredRelease](
    lambda stored: _pack(stored.release, int(stored.is_assumption)),
    lambda at: StoredRelease(at.topic_id, bool(at.offset)),
)
KEY_FORMAT = ValueCodec[KeyFormatRecord](
    lambda keys: _pack("quoted" if keys.is_quoted else "plain", int(keys.is_inherited)),
    lambda at: KeyFormatRecord(at.topic_id == "quoted", bool(at.offset)),
)
ROLE = ValueCodec[UpgradeRole](
    lambda role: _pack(role.other, role.number, role.stage, role.unsettled),
    lambda at: UpgradeRole(UpgradeStage(at.metadata), at.topic_id, at.offset, at.tables),
)
VERSION_INFO = ValueCodec[AppVersionInfo](
    lambda info: _pack(info.after, 0, orjson.dumps([sorted(info.sends), info.renamed]).decode()),
    _decode_version_info,
)
REPORT = ValueCodec(_encode_report, _decode_report)
DEAD_LETTERS = ValueCodec[list[DeadLetterLocation]](
    _encode_dead_letters, lambda at: msgspec.json.decode(at.metadata, type=list[DeadLetterLocation])
)
BITMAP = ValueCodec[DeadLetterBitmap](
    lambda block: _pack(block.topic_id, 0, f"{block.bits:x}"),
    lambda at: DeadLetterBitmap(at.topic_id, int(at.metadata, 16)),
)
