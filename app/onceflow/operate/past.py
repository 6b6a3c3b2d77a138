"""Reads what workers have noted about an application's past; see `decisions.moments`."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import closing
from itertools import chain
from typing import Any, Final, NamedTuple

from onceflow.decisions.moments import Note, alike, decode
from onceflow.engine.clients.context import moments_topic, wall_ms
from onceflow.engine.commit.moments import LAG
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.admin import Admin
from onceflow.kafka.changelog import read_to_end
from onceflow.operate.stored_rows import StateSource
from onceflow.texts import moment

_SINCE: Final = (
    "Set keep_past (for example keep_past=24h) and restart the workers; the history is recorded "
    "from then on. See app/docs/replay.md."
)


class Past(NamedTuple):
    """What is known of an application's past.

    Fields:
        notes: of its workers, since the program or its topics changed last.
        noted: up to which offset of their topic. Another run that reads as far replays the same.
        noted_from_ms: from when on each partition has a note.
        kept_from_ms: from when on Kafka keeps what leads on from them.
    """

    notes: Sequence[Note]
    noted: int
    noted_from_ms: int
    kept_from_ms: int

    @property
    def from_ms(self) -> int:
        """The first moment that can be replayed, also once more a minute later."""
        return max(self.noted_from_ms, self.kept_from_ms + 60_000)

    def check(self, moment_ms: int) -> None:
        """Raise ConfigError if nothing leads back to a moment."""
        if moment_ms < max(self.noted_from_ms, self.kept_from_ms):
            raise ConfigError(
                f"The application's state history begins at {moment(self.from_ms / 1000)} UTC. "
                "Before that, no history was recorded, the code or the topics were different, or "
                "Kafka has deleted the history. Nothing was changed. Specify a later time. See "
                "app/docs/replay.md."
            )


def read_past(app: Any, noted: int | None = None) -> Past:
    """Read the notes about an application's past, or those that another run has ``noted``. Blocks.

    Raises:
        ConfigError: there are none.
        DataAtRisk: a later version of onceflow wrote them.
    """
    runtime = runtime_of(app)
    topic, config = moments_topic(app.conf.id), runtime.clients.config
    changelogs = {str(source.changelog_topic_name) for source in runtime.sources()}
    found, configs = asyncio.run(_look(Admin(config), topic, changelogs))
    if topic not in found:
        raise ConfigError(f"{app.conf.id} has no state history. {_SINCE}")
    every, end = list[Note](), 0
    for runs, reading in read_to_end(config, Partition(topic, 0), until=noted):
        values = chain.from_iterable(run.values for run in runs)
        every += [decode(value) for value in values if value is not None]
        end = reading.end
    notes = alike(every)
    if not notes:
        raise ConfigError(f"{app.conf.id} has no state history yet. {_SINCE}")
    lags_ms = [
        int(each.get(LAG, "0"))
        for each in configs.values()
        if "compact" in each.get("cleanup.policy", "")
    ]
    kept_from_ms = wall_ms() - min(lags_ms, default=wall_ms())
    # Each partition has to have a note before the first moment.
    first_ms: dict[Partition, int] = {}
    for note in sorted(notes, key=lambda note: note.at_ms):
        for partition in note.offsets:
            first_ms.setdefault(partition, note.at_ms)
    return Past(notes, end, max(first_ms.values(), default=wall_ms()), kept_from_ms)


async def ends_at(app: Any, source: StateSource, moment_ms: int) -> dict[Partition, int]:
    """Return where the changelog of a table ended at a moment, where it has grown since.

    Brokers stamp its records when they are appended, which is at most an epoch before their commit.
    """
    partitions = [Partition(source.topic, number) for number in source.numbers]
    with closing(Admin(runtime_of(app).clients.config)) as admin:
        found = await admin.offsets_for_times(dict.fromkeys(partitions, moment_ms + 1))
    return {partition: at for partition, at in found.items() if at is not None}


async def _look(
    admin: Admin, topic: str, changelogs: set[str]
) -> tuple[set[str], dict[str, dict[str, str]]]:
    with closing(admin):
        found = {*await admin.topics({topic, *changelogs})}
        return found, await admin.topic_configs(found & changelogs)
