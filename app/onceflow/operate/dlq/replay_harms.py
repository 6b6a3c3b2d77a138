"""Finds the dead letters that could be replayed, but whose replay would do harm."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from onceflow.decisions.harms import Harm, HarmName
from onceflow.engine.failures.dead_letters import NO_OFFSET
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.tables.versioned_table import VersionedTable
from onceflow.ids import PENDING_AGENT_SUFFIX
from onceflow.operate.dlq.dead_letters import (
    DeadLetter,
    DeadLetterId,
    DeadLetterQueue,
    get_source_partition,
)
from onceflow.operate.dlq.failure_index import FailureIndex
from onceflow.operate.dlq.key_placement import KeyPlacement, find_key_placements
from onceflow.operate.dlq.late_records import (
    LateDeadLetterSummary,
    LateRecordOutcome,
    LateRedriveReport,
    LateRedriveSearch,
    has_windows,
)
from onceflow.operate.dlq.lost_originals import select_letters_of_earlier_topics
from onceflow.operate.dlq.redrive import PlannedRedrive, RedriveStatus
from onceflow.operate.dlq.replay_paths import ReplayPaths
from onceflow.operate.dlq.superseded_records import Candidate, SupersededSearch
from onceflow.operate.progress_reporting import pluralize

_IDS_SHOWN_MAX: Final = 10
"""So many dead letters fit into a line of a message."""

_DISCARD: Final = "use 'onceflow dlq discard'"
_ORDER_ADVICE: Final = (
    f"If later records have made it obsolete, {_DISCARD}. In a sum or a count, the order does no "
    "harm."
)
_LATE_ADVICE: Final = (
    "With --time now, a record counts at the current time. To count it at its own time, recompute "
    "with 'onceflow reset'."
)


class ReplayReview(NamedTuple):
    """The plan for the dead letters that can be replayed.

    Fields:
        sent: Those without a harm that is not accepted, in the order of their originals.
        harms: The harms, accepted or not.
        harm_names: The harms of each dead letter that has any.
        compacted: The compacted topics among those of ``sent``.
    """

    sent: Sequence[DeadLetter] = ()
    harms: Sequence[Harm] = ()
    harm_names: Mapping[DeadLetterId, Sequence[HarmName]] = {}
    late: LateRedriveReport = LateRedriveReport({}, ())
    placements: Mapping[str, KeyPlacement] = {}
    compacted: Sequence[str] = ()

    def apply_to(
        self, plan: Iterable[PlannedRedrive], accepted: Collection[str]
    ) -> list[PlannedRedrive]:
        """Give each dead letter that is left out the status of its first refused harm."""

        def update(planned: PlannedRedrive) -> PlannedRedrive:
            names = [e for e in self.harm_names.get(planned.letter.place, ()) if e not in accepted]
            return planned._replace(standing=RedriveStatus(names[0])) if names else planned

        return [*map(update, plan)]


@dataclass
class ReplayReviewer:
    """Reviews one replay. ``time_ms``, if given, replaces the event time of every record."""

    app: Any
    dlq: DeadLetterQueue
    accepted: Collection[str]
    time_ms: int | None
    on_progress: Callable[[int, int], None]

    def __post_init__(self) -> None:
        self._paths = ReplayPaths(get_runtime(self.app))
        self._harms: list[Harm] = []
        self._names = defaultdict[DeadLetterId, list[HarmName]](list)

    async def review(self, letters: Sequence[DeadLetter]) -> ReplayReview:
        if not letters:
            return ReplayReview()
        runtime = get_runtime(self.app)
        failures = await asyncio.to_thread(FailureIndex, self.dlq, self.on_progress)
        # A record that failed again has a newer dead letter than the records that followed it.
        letters = sorted(letters, key=lambda each: failures.get_first(each).place)
        placements = await find_key_placements(self.app, self.dlq, letters)
        earlier = await select_letters_of_earlier_topics(runtime, self.dlq, letters)
        late = await LateRedriveSearch(runtime, self.dlq, self._paths, failures, placements).run(
            letters, self.time_ms
        )
        self._add_repeated(letters, earlier, failures)
        self._add_misrouted(letters, placements)
        self._add_late(late)
        sent = {each.place for each in self._select_accepted(letters)}
        search = SupersededSearch(self.dlq, self._paths, failures, sent, self.on_progress)
        superseded, unknown, compacted = await search.run(
            [
                Candidate(
                    each,
                    self._writes_state(each, late),
                    _get_topic(each) in placements,
                    each.place in earlier,
                )
                for each in letters
            ]
        )
        self._add_superseded(superseded, unknown)
        self._add_compacted(letters, compacted)
        letters = self._select_accepted(letters)
        compacted &= {*map(_get_topic, letters)}
        return ReplayReview(
            letters, self._harms, {**self._names}, late, placements, sorted(compacted)
        )

    def _select_accepted(self, letters: Iterable[DeadLetter]) -> list[DeadLetter]:
        accepted = {*self.accepted}
        return [each for each in letters if accepted.issuperset(self._names.get(each.place, ()))]

    def _add(self, name: HarmName, places: Iterable[DeadLetterId], effect: str) -> None:
        if not (found := sorted(places)):
            return
        ids = " ".join(map(str, found[:_IDS_SHOWN_MAX])) + " ..." * (len(found) > _IDS_SHOWN_MAX)
        records = pluralize(len(found), "record")
        self._harms.append(Harm(name, f"The replay of {records} ({ids}) {effect}"))
        for each in found:
            if name not in self._names[each]:
                self._names[each].append(name)

    def _add_repeated(
        self, letters: Sequence[DeadLetter], earlier: set[DeadLetterId], failures: FailureIndex
    ) -> None:
        for topic, found in _group_by_topic(e for e in letters if e.place in earlier).items():
            self._add(
                HarmName.REPEATED_INPUT,
                [each.place for each in found],
                f"could count twice: {topic} was recreated, and a refill may have the original "
                f"again. If it has, {_DISCARD}.",
            )
        first: set[DeadLetterId] = set()
        twins: list[DeadLetterId] = []
        for each in letters:
            (twins.append if failures.has_twin(each, first) else first.add)(each.place)
        self._add(
            HarmName.REPEATED_INPUT,
            twins,
            f"would write rows twice, because another dead-letter record has them too: {_DISCARD}.",
        )
        self._add(
            HarmName.REPEATED_INPUT,
            [each.place for each in letters if self._has_lost_its_agent(each)],
            "would reach all agents of the topic, also those that have processed the original, "
            "because the agent that failed no longer exists. Give it its previous name.",
        )

    def _has_lost_its_agent(self, letter: DeadLetter) -> bool:
        """The workers of a blue/green upgrade know the new names of renamed agents."""
        agents = {e.removesuffix(PENDING_AGENT_SUFFIX) for e in self._paths.find(letter).agents}
        failed = {each.removesuffix(PENDING_AGENT_SUFFIX) for each in letter.failed_readers}
        return len(agents) > 1 and agents.isdisjoint(failed) and self.dlq.shared_routing is None

    def _add_misrouted(
        self, letters: Sequence[DeadLetter], placements: Mapping[str, KeyPlacement]
    ) -> None:
        for topic, found in _group_by_topic(letters).items():
            if (at := placements.get(topic)) is None or not at.is_guess:
                continue
            present = at._replace(counts=[at.partition_count])
            self._add(
                HarmName.MISROUTED,
                [each.place for each in found if self._misses_its_state(each, present)],
                f"could miss the state of its key: in {topic}, the key has that partition with "
                f"{at.counts[0]} partitions, but not with {at.partition_count}. If the topic has "
                f"grown, send the record again with your producer, and {_DISCARD}. If the "
                "producer chooses the partition, the replay does no harm.",
            )

    def _misses_its_state(self, letter: DeadLetter, present: KeyPlacement) -> bool:
        path, source = self._paths.find(letter), get_source_partition(letter)
        if letter.key is None or source is None or present.explains(letter.key, source.number):
            return False
        tables = [self._paths.tables[each] for each in path.tables]
        return path.has_upserts or not all(getattr(e, "per_partition", False) for e in tables)

    def _add_late(self, late: LateRedriveReport) -> None:
        for summary in late.tables:
            if summary.fate is not LateRecordOutcome.FIRES_AT_ONCE:
                places = [place for place, names in late.letters.items() if summary.table in names]
                self._add(HarmName.LATE, places, f"{_describe_lateness(summary)} {_LATE_ADVICE}")

    def _writes_state(self, letter: DeadLetter, late: LateRedriveReport) -> bool:
        """Return whether a replay writes state that a later record may have written too."""
        path = self._paths.find(letter)
        if path.has_upserts or (letter.origin and letter.origin.offset >= NO_OFFSET):
            return path.has_upserts
        late_for = late.letters.get(letter.place, ())
        return any(self._depends_on_order(e, is_late=e in late_for) for e in path.tables)

    def _depends_on_order(self, name: str, *, is_late: bool) -> bool:
        table = self._paths.tables[name]
        if isinstance(table, VersionedTable):  # Its versions are ordered by their times.
            return self.time_ms is not None
        # A late record changes no closed window, and a new time selects another window.
        return not (has_windows(table) and (is_late or self.time_ms is not None))

    def _add_superseded(self, superseded: set[DeadLetterId], unknown: set[DeadLetterId]) -> None:
        self._add(
            HarmName.SUPERSEDED,
            superseded,
            f"could replace a newer value, because later records have passed it. {_ORDER_ADVICE}",
        )
        self._add(
            HarmName.SUPERSEDED,
            unknown,
            "could replace a newer value. That cannot be checked, because later records are "
            f"deleted or cannot be read. {_ORDER_ADVICE}",
        )

    def _add_compacted(self, letters: Sequence[DeadLetter], compacted: Collection[str]) -> None:
        for topic, found in _group_by_topic(letters).items():
            self._add(
                HarmName.LOST_INPUT,
                [
                    e.place
                    for e in found
                    if topic in compacted and self._paths.find(e).other_readers
                ],
                f"would let the compaction of {topic} delete the original. Only the agents that "
                "failed receive the copy, so the other agents and tables would miss its key after "
                f"a reset or rebuild. Send the record again with your producer, and {_DISCARD}.",
            )


def _describe_lateness(summary: LateDeadLetterSummary) -> str:
    if summary.fate is LateRecordOutcome.EXPIRES_AT_ONCE:
        return f"would update the current entry of {summary.table}, because its own has expired."
    fate = f"go to {summary.late_topic}" if summary.late_topic else "are dropped"
    return f"would be late for {summary.table}, whose late records {fate}."


def _get_topic(letter: DeadLetter) -> str:
    return letter.origin.topic if letter.origin else ""


def _group_by_topic(letters: Iterable[DeadLetter]) -> dict[str, list[DeadLetter]]:
    found = defaultdict[str, list[DeadLetter]](list)
    for each in letters:
        found[_get_topic(each)].append(each)
    return found
