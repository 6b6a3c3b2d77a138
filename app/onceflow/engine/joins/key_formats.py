"""Refuses a stream-stream join of plain text keys with JSON strings, which never match.

If the declarations prove that, the worker does not start. Otherwise the first key of each side
decides: ``group_by`` may return numbers, and a topic of bytes may have JSON keys.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from onceflow.engine.serde.key_codecs import RAW
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.serialization.topics.json_codec import is_json_serializer

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.kafka.records import RecordRun


class JoinKeyFormats:
    """Compares the key formats of a join's two `Topic` objects."""

    def __init__(self, context: WorkerContext, join: str, topics: Sequence[Any]) -> None:
        self._context = context
        self._join = join
        self._topics = topics
        self._plain: Any = None
        self._json: Any = None
        self._unseen: list[Any] = []
        """The sides that have yet to show a key that the other side cannot have."""

    def check_declarations(self) -> None:
        for topic in self._topics:
            serializer = topic.key_serializer or self._context.app.conf.key_serializer
            if serializer in RAW:
                self._plain = topic
            elif is_json_serializer(serializer):
                self._json = topic
        if self._plain is None or self._json is None:
            return
        internal = self._context.topology.repartition_topics
        has_strings = self._json.key_type is str and internal.isdisjoint(self._json.topics)
        self._unseen = [self._plain] * (self._plain.key_type is not str)
        self._unseen += [self._json] * (not has_strings)
        if not self._unseen:
            self._report()

    def check_keys(self, run: RecordRun) -> None:
        if not self._unseen:
            return
        side = next((each for each in self._unseen if run.topic in each.topics), None)
        if side is None or (key := next(filter(None, run.keys), None)) is None:
            return
        self._unseen.remove(side)
        if key.startswith(b'"') != (side is self._json):
            self._unseen.clear()
        elif not self._unseen:
            self._report()

    def _report(self) -> None:
        self._context.diagnostics.report(
            DiagnosticKind.KEY_FORMAT_MISMATCH,
            table=self._join,
            meaning=f"the join's topic {self._plain} has plain string keys, and {self._json} has "
            "JSON strings, so no records match",
            action="use one key_serializer for both, or repartition one with app.group_by() and "
            "a function that returns the other's bytes",
        )
