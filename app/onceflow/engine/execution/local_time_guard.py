"""Keeps the local times of a topic without ``time_zone=`` from changing a result."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from onceflow.decisions.event_time.time_guesses import GuessTally, GuessVerdict, find_utc_offset_ms
from onceflow.errors import DeserializationError
from onceflow.observe.diagnostic_kinds import DiagnosticKind

if TYPE_CHECKING:
    from onceflow.kafka.records import RecordRun
    from onceflow.observe.diagnostics import DiagnosticReporter


class TimeUse(NamedTuple):
    """What an application does with the event times of a topic.

    Fields:
        is_compared: Whether windows, joins or merges compare them with each other.
        zone_effect: Why a result depends on their zone, as a clause; empty if none does.
    """

    is_compared: bool = False
    zone_effect: str = ""


class LocalTimeGuard:
    """Applies `time_guesses` to the records of one topic declaration."""

    def __init__(self, diagnostics: DiagnosticReporter) -> None:
        self._diagnostics = diagnostics
        self._tally = GuessTally()
        self._find_use: Callable[[str], TimeUse] = lambda _: TimeUse()
        self._examples: dict[str, object] = {}
        """Maps each topic to its first local time."""
        self._live_offsets_ms: set[int | None] = set()
        """The UTC offsets that the Kafka timestamps suggest, until one suggests none."""

    def set_uses(self, find_use: Callable[[str], TimeUse]) -> None:
        """Adopt a new dataflow graph, which may show that accepted times do need their zone."""
        self._find_use = find_use
        for topic in self._examples if self._tally.accepted else ():
            if effect := find_use(topic).zone_effect:
                self._refuse(topic, effect)

    def count_if_usual(self, run: RecordRun) -> bool:
        """Count records that all have absolute times. Return False if they need `check`."""
        if self._tally.accepted or self._tally.guessed > self._tally.certain:
            return False
        self._tally.add(run.partition, run.offsets, is_guessed=False)
        return True

    def check(
        self, run: RecordRun, times_ms: Sequence[int], local: Sequence[int], example: object
    ) -> Mapping[int, Exception]:
        """Return the errors of the records that must not be processed, by offset.

        ``times_ms`` has the times as read in UTC, or -1. ``local`` has the indexes of those without
        a zone, and ``example`` is one of them.
        """
        tally, topic = self._tally, run.topic
        use = self._find_use(topic)
        guessed, certain = _split_offsets(run, times_ms, local)
        tally.add(run.partition, guessed, is_guessed=True)
        tally.add(run.partition, certain, is_guessed=False)
        if local:
            self._examples.setdefault(topic, example)
            if None not in self._live_offsets_ms:
                self._live_offsets_ms.update(
                    find_utc_offset_ms(times_ms[each], run.kafka_timestamps[each])
                    for each in (local[0], local[-1])
                )
        if not tally.guessed or self._diagnostics.is_silenced(DiagnosticKind.AMBIGUOUS_TIME, topic):
            return {}
        if not (use.is_compared or use.zone_effect):
            tally.accepted = tally.guessed
            return {}
        effect = use.zone_effect or self._describe_live_offset()
        verdict = tally.judge(changes_result=bool(effect))
        if verdict is GuessVerdict.ACCEPT:
            return {}
        effect = effect or "the topic has times with and without a UTC offset"
        if verdict is GuessVerdict.REFUSE:
            self._refuse(topic if topic in self._examples else min(self._examples), effect)
        is_certain = verdict is GuessVerdict.FAIL_CERTAIN
        message = (
            f"the record has no event time: {topic} has no time_zone=, so the zone of local times "
            f"such as {example or min(map(str, self._examples.values()))} is unknown, and "
            f"{effect}. Pass time_zone= to app.topic(), and replay the record"
        )
        return {
            each: DeserializationError(message) for each in (certain if is_certain else guessed)
        }

    def _describe_live_offset(self) -> str:
        """Describe live local times. As UTC, they would lie in the future, or look historical."""
        offset_ms, *others = self._live_offsets_ms
        if offset_ms is None or others or self._tally.guessed == 1:
            return ""
        return (
            f"as UTC they are {abs(offset_ms) / 3_600_000:g} h "
            f"{'after' if offset_ms > 0 else 'before'} their Kafka timestamps, so the watermark "
            "would not follow the wall clock"
        )

    def _refuse(self, topic: str, effect: str) -> None:
        self._diagnostics.report(
            DiagnosticKind.AMBIGUOUS_TIME,
            topic=topic,
            meaning=f"{topic} has times without a UTC offset, such as {self._examples[topic]}. "
            f"Their zone is unknown, and {effect}",
            action='pass their zone to app.topic(), as in time_zone="America/New_York" or '
            'time_zone="UTC". Replay any dead-lettered records before you start the workers',
        )


def _split_offsets(
    run: RecordRun, times_ms: Sequence[int], local: Sequence[int]
) -> tuple[list[int], list[int]]:
    """Return the offsets of the records with local times, and of those with other valid times."""
    if len(local) == len(run):
        return run.offsets, []
    indexes = set(local)
    others = [at for i, at in enumerate(run.offsets) if i not in indexes and times_ms[i] >= 0]
    return [run.offsets[each] for each in local], others
