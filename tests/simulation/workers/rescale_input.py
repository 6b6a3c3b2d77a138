"""The producers of `rescales`, which learn of new partitions at different times."""

from __future__ import annotations

import json
from itertools import count
from math import ceil

from onceflow.kafka.partitioner import partition_for
from onceflow.simulation.simulation import Simulation
from simulation.workers.rescale_design import INPUT, SETTLE_S, Design, Event

_DAY_MS = 86_400_000
_SENTINEL_LEAD_MS = 3000


class Producers:
    """Three producers that share their keys, and write until ``is_running`` is cleared.

    Attributes:
        closed: Each window or session that has a result, as its table and one of its events.
        stale_count: The partition count of a producer that has missed a whole rescale, or 0.
        gaps: The numbers of unused offsets before successive records.
    """

    def __init__(self, simulation: Simulation, design: Design) -> None:
        self.events, self.closed = list[Event](), list[tuple[str, Event]]()
        self.is_running, self.stale_count, self.gaps = False, 0, (0,)
        self._simulation, self._design, self._kafka = simulation, design, simulation.kafka
        self._rng = rng = simulation.scheduler.get_random("producers")
        keys = [f"k{each}" for each in rng.sample(range(100), rng.choice((3, 5, 8)))]
        self.keys = keys + keys[:1] * 2
        self._metadata_ages_s = 0, rng.uniform(0, 0.8 * SETTLE_S), 0.8 * SETTLE_S
        self._metadata: list[tuple[float, dict[str, int]]] = []
        self._previous_tick_s, self.intervals_s = 0.0, (0.02, 0.02, 0.1, 0.4)

    @property
    def _now_ms(self) -> int:
        delay_ms = _DAY_MS * self._design.has("historical")
        return ceil(self._simulation.scheduler.wall_s * 100) * 10 - delay_ms

    def start(self) -> None:
        if not self.is_running:
            self.is_running, self._metadata = True, [(-SETTLE_S, self._kafka.topics())]

    def tick(self) -> None:
        """Write a record, and schedule the next call."""
        scheduler, rng, gaps_s = self._simulation.scheduler, self._rng, self.intervals_s
        if self.is_running:
            if self._kafka.topics() != self._metadata[-1][1]:
                self._metadata.append((self._previous_tick_s, self._kafka.topics()))
            as_of_s = scheduler.now - rng.choice(self._metadata_ages_s)
            known = next(each for at_s, each in reversed(self._metadata) if at_s <= as_of_s)
            event = self._draw_event()
            self._write(event, self.stale_count if event.kind == "stale" else known[event.topic])
            if scheduler.now < self._metadata[-1][0] + SETTLE_S:
                gaps_s = (0.02, 0.1)
        self._previous_tick_s = scheduler.now
        scheduler.call_later(rng.choice(gaps_s), self.tick)

    def write_initial_load(self) -> None:
        """Write a price. In an empty table, the first changes may go ahead of older records."""
        event = Event(len(self.events), self.keys[0], self._now_ms - 1, "prices")
        self._write(event, self._kafka.topics()["prices"])

    def write_sentinels(self) -> None:
        """Advance the watermarks of all partitions beyond all windows and timers."""
        for topic in self._design.inputs:
            partitions, at_ms = self._kafka.topics()[topic], self._now_ms + _SENTINEL_LEAD_MS
            for number in range(partitions):
                keys = map("end{}".format, count())
                key = next(k for k in keys if partition_for(k.encode(), partitions) == number)
                self._write(Event(len(self.events), key, at_ms, topic, "sentinel"), partitions)

    def _draw_event(self) -> Event:
        rng, design = self._rng, self._design
        event = Event(len(self.events), rng.choice(self.keys), self._now_ms)
        if rng.random() < 0.3:
            return event._replace(topic=design.inputs[-1])
        if design.has("late records") and self.closed and rng.random() < 0.2:
            table, earlier = rng.choice(self.closed[-4:])
            return Event(event.number, earlier.key, earlier.at_ms, INPUT, table)
        if self.stale_count and rng.random() < 0.5:
            return event._replace(kind="stale")
        if design.has("null keys") and rng.random() < 0.15:
            return event._replace(key=None, kind="keyless")
        if design.has("failures") and rng.random() < 0.12:
            return event._replace(failure=rng.choice(("once", "always", "once after effects")))
        return event

    def _write(self, event: Event, partitions: int) -> None:
        key, value = event.key and event.key.encode(), json.dumps(event).encode()
        number = partition_for(key, partitions) if key else self._rng.randrange(partitions)
        place = {"partition": number, "gap": self.gaps[event.number % len(self.gaps)]}
        at = self._kafka.append(event.topic, key, value, timestamp_ms=event.at_ms, **place)
        self._simulation.scheduler.trace("input", *event, at)
        self.events.append(event)
