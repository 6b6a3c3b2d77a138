"""Decides whether the text of a topic's typed keys is written with or without JSON's quotes.

A key's bytes choose its partition, so an application has to keep the form under which its state
was routed. One release, c43723ae, wrote quotes for key types such as `UUID`; all others do not.
The first rule that applies decides:

1. The setting ``typed_keys``.
2. The note in the offset backup topic, which workers write with their first claim.
3. The release of the worker that last claimed partitions, which its note shows.
4. For a new version in a blue/green upgrade, the form of its predecessor.
5. For an application without such a past, the latest records of each topic.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Final

from onceflow.decisions.commit.marker import KeptPosition
from onceflow.engine.clients.components import components_of
from onceflow.engine.clients.offset_backup import KeysNote, keys_note, last_worker
from onceflow.environment import env
from onceflow.errors import ConfigError, TopologyError
from onceflow.ids import Partition
from onceflow.limits import RESTORE_POLL_RECORDS, RESTORE_POLL_S

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.engine.clients.context import Context
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.clients.offset_backup import Positions

_SAMPLED_OFFSETS: Final = 32
"""Offsets at the end of each partition that are read; transaction markers are among them."""

_SAMPLING_S: Final = 2.0
"""How long records are waited for; an open transaction holds them back."""

_CHOOSE: Final = (
    'Set typed_keys="quoted" to continue as release c43723ae did, or typed_keys="plain" to '
    "continue as all other releases do. See app/docs/keys.md."
)


class KeyForms:
    """The form of the typed keys that this process writes.

    Attributes:
        note: what is known of the application; None before Kafka was asked.
        is_quoted: per topic whose form is settled, whether its keys have quotes.
    """

    def __init__(self, context: Context, clients: Clients, positions: Positions) -> None:
        self._context = context
        self._clients = clients
        self._positions = positions
        self.note: KeysNote | None = None
        self.is_quoted: dict[str, bool] = {}
        self._has_notes = False
        self._settling: dict[tuple[str, asyncio.AbstractEventLoop], asyncio.Task[None]] = {}
        self._other_form: str | None = None
        """The name of a worker that wrote quotes after the application had settled on none."""

    @property
    def is_waiting(self) -> bool:
        """Whether a send waits until the form of its topic is known."""
        return bool(self._settling)

    def has_quotes(self, topic: str) -> bool:
        """Return whether the keys of a topic are written with quotes, as far as that is known."""
        found = self.is_quoted.get(topic)
        if found is not None:
            return found
        if self.note is None:
            return self._context.settings.typed_keys == "quoted"
        return self.note.is_quoted

    def look(self, kept: Mapping[Partition, KeptPosition]) -> None:
        """Take in the offset backup topic.

        Raises:
            TopologyError: workers have written both forms.
        """
        setting, noted, worker = (
            self._context.settings.typed_keys,
            keys_note(kept),
            last_worker(kept),
        )
        was_quoting = worker is not None and worker.writes_quotes
        note = self.note
        if note is None:
            has_past = any(" " not in each.topic for each in kept) or worker is not None
            note = self._adopt(noted or KeysNote(is_quoted=was_quoting, is_inherited=has_past))
        if worker is not None and was_quoting and setting == "auto" and not note.is_quoted:
            self._other_form = worker.name
        self._check(self.is_quoted)

    def inherit(self, other_notes: Mapping[Partition, KeptPosition]) -> None:
        """Adopt the form of the predecessor, which has routed the state; at the first start."""
        worker = last_worker(other_notes)
        was_quoting = worker is not None and worker.writes_quotes
        self._adopt(keys_note(other_notes) or KeysNote(is_quoted=was_quoting, is_inherited=True))

    def _adopt(self, note: KeysNote) -> KeysNote:
        """Go by a note, unless the setting overrides it; the next claim records the result."""
        setting = self._context.settings.typed_keys
        self.note = note if setting == "auto" else note._replace(is_quoted=setting == "quoted")
        self._positions.keys_note = self.note
        self._has_notes = True
        return self.note

    def _check(self, topics: Iterable[str]) -> None:
        names = ", ".join(sorted(topics))
        if self._other_form is not None and names:
            error = TopologyError(
                f"The worker {self._other_form} has run release c43723ae, which writes the keys of "
                f"{names} with quotes, but this application writes them without. A key then has "
                "state in two partitions, so this worker is stopping. Stop all workers of that "
                f"release, and check the results since they started. {_CHOOSE}"
            )
            self._stop(error)

    def _stop(self, error: TopologyError) -> None:
        """Raise an error; in a worker, it is not the failure of the record that met it."""
        if self._positions.topics:
            self._context.fail(error)
        raise error

    async def settle(self, topic: str) -> None:
        """Find out the form of a topic's keys, before the first one is written.

        Concurrent callers share one inquiry, and go on in the order of their calls.

        Raises:
            TopologyError: the form cannot be known.
        """
        if topic in self.is_quoted:
            return
        # Without a worker, each thread may send on a loop of its own.
        key = topic, asyncio.get_running_loop()
        if key not in self._settling:
            # The sending record must not see an outage as its own error.
            finding = self._clients.answered(
                partial(self._find_form, topic), self._clients.patience_s
            )
            self._settling[key] = asyncio.ensure_future(finding)
            self._settling[key].add_done_callback(lambda _: self._settling.pop(key))
        await asyncio.shield(self._settling[key])

    async def _find_form(self, topic: str) -> None:
        if self.note is None and await self._has_backup():
            self.look(await self._positions.read_ended_notes())
        self._check([topic])
        note, is_quoted = self.note, self.has_quotes(topic)
        is_known = note is not None and (note.is_inherited or note.is_quoted)
        if not is_known and self._context.settings.typed_keys == "auto":
            is_quoted = await self._is_quoted_in(topic)
        self.is_quoted[topic] = is_quoted

    async def _has_backup(self) -> bool:
        name = self._positions.topic
        try:
            return name in await self._clients.admin.topics([name])
        except ConfigError:
            return False  # This process has no right to read it.

    async def _is_quoted_in(self, topic: str) -> bool:
        """Return whether the latest keys of a topic all have quotes."""
        admin = self._clients.admin
        try:
            found = (await admin.topics([topic])).get(topic)
            if found is None:
                return False
            marks = await admin.watermarks(
                Partition(topic, n) for n in range(found.partition_count)
            )
            starts = {
                partition: max(at.low, at.high - _SAMPLED_OFFSETS)
                for partition, at in marks.items()
                if at.high > at.low
            }
            keys = await asyncio.to_thread(self._keys_from, starts) if starts else []
        except ConfigError:
            return False  # An application need not have the right to read what it writes.
        forms = {key.startswith(b'"') for key in keys}
        was_used = any(at.high for at in marks.values())
        is_own = topic in self._context.repartition_topics
        if is_own and was_used and len(forms) != 1 and not self._has_notes:
            error = TopologyError(
                f"It is not known whether the keys of {topic} were written with quotes, because "
                "the application has no offset backup topic and the records do not show it. The "
                f"wrong form would separate keys from their state. {_CHOOSE}"
            )
            self._stop(error)
        return forms == {True} and not (is_own and self._has_notes)

    def _keys_from(self, starts: Mapping[Partition, int]) -> list[bytes]:
        """Read the keys from these offsets on. Blocks: use a thread."""
        keys: list[bytes] = []
        until_s = env.monotonic() + _SAMPLING_S
        with closing(self._clients.open_reader(starts)) as reader:
            while reader.remaining() and env.monotonic() < until_s:
                for run in reader.poll(RESTORE_POLL_RECORDS, RESTORE_POLL_S):
                    keys += filter(None, run.keys)
        return keys


def key_forms_of(app: AppT) -> KeyForms:
    """Return the form of the typed keys of an app whose broker is ``onceflow://``."""
    return components_of(app)[KeyForms]
