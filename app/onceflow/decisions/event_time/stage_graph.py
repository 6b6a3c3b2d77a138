"""Derives from the dataflow graph which event-time stages wait for which.

The stages of a cycle cannot wait for each other. All of them wait for the stages before the cycle.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping
from functools import cached_property
from typing import Final

from onceflow.decisions.dataflow import CALLBACK, Access, Dataflow, find_transitive_closure
from onceflow.decisions.event_time.watermark_holds import (
    NO_HOLD,
    StageTiming,
    UpstreamStage,
    WatermarkHold,
)


class StageGraph:
    """An immutable graph of an application's stages; see `watermark_holds`.

    Args:
        timings: The stages, by name.
        ordered: The tables whose records are in time order; see `OrderPlan.ordered_inputs`.

    Attributes:
        holds: The holds of the stages that need one.
        spare_ms: The part of each stage's tolerance that the results of other stages leave unused.
        writers: Maps stages to those whose callbacks reach them without a topic, also indirectly.
        senders: Maps stages to those outside their cycle whose results reach them through a topic,
            also indirectly.
        emitting: The stages that another one waits for.
        receiving: The stages that wait for another one.
        cycles: The stages of each cycle in which the order of results matters.
    """

    def __init__(
        self, flow: Dataflow, timings: Mapping[str, StageTiming], ordered: Container[str] = ()
    ) -> None:
        self.flow, self.timings = flow, timings
        senders = {name: self._find_senders(self._get_inputs(name)) for name in timings}
        callers = self._map_callers(senders)
        before = {name: callers[name].union(senders[name]) for name in timings}
        reached = {name: find_transitive_closure(before[name], before) for name in timings}
        cycles = {name: {e for e in reached[name] if name in reached[e]} for name in timings}
        self.cycles = sorted(
            {
                tuple(sorted(cycle))
                for name, cycle in cycles.items()
                if len(cycle) > timings[name].is_timer  # A timer may set itself again.
            }
        )
        self._callers = {name: callers[name] - cycles[name] for name in timings}
        self.writers = {
            name: find_transitive_closure(direct, self._callers)
            for name, direct in self._callers.items()
            if direct
        }
        self.senders = {
            name: find_transitive_closure(self._find_nearest_senders(name, cycles[name]), before)
            - cycles[name]
            for name in timings
        }
        self.holds: dict[str, WatermarkHold] = {}
        self._firing_orders: dict[tuple[str, ...], list[str]] = {}
        self.spare_ms: dict[str, int] = {}
        self.emitting: set[str] = set()
        self.receiving: set[str] = set()
        for name in sorted(timings, key=lambda each: len(reached[each] | {each})):
            members = cycles[name] | {name}
            inputs = set[str]().union(*map(self._get_inputs, members))
            leads_ms = self._find_senders(inputs, flow.feedback_topics)
            leads_ms |= {each: 0 for member in members for each in callers[member]}
            if name in ordered and self.is_closed_by_records(name):
                leads_ms = {e: at for e, at in leads_ms.items() if flow.tables[e].emits_when_due}
            self._add_hold(name, {e: leads_ms[e] for e in sorted(leads_ms.keys() - members)})

    def is_closed_by_records(self, name: str) -> bool:
        """Return whether agents read what a window's callback writes; see `overdue_windows`.

        A sorted pair must see the windows that were due before it, so its join holds none back.
        """
        written = self.flow.downstream_tables[name] - self.timings.keys()
        users = [each for table in written for each in self.flow.get_processors(Access.USES, table)]
        return not self.timings[name].is_timer and bool(self._get_read_topics(users))

    def _find_nearest_senders(self, name: str, cycle: set[str]) -> set[str]:
        """Return the stages that send to a stage, its cycle, its writers or its readers."""
        members = cycle.union([name], self.writers.get(name, ()))
        looked_up = self._get_read_topics(self.flow.get_processors(Access.USES, name))
        return {*self._find_senders(looked_up.union(*map(self._get_inputs, members)))} - {name}

    def _add_hold(self, name: str, leads_ms: Mapping[str, int]) -> None:
        own = self.timings[name]
        is_direct = leads_ms.keys() <= self._callers[name]
        tolerance_ms = own.tolerance_ms if is_direct else own.grace_ms
        stages = [
            UpstreamStage(self.timings[each], self.holds.get(each, NO_HOLD), lead_ms)
            for each, lead_ms in leads_ms.items()
        ]
        lags_ms = {each: each.get_lag_ms(own.step_ms) for each in stages}
        self.emitting.update(leads_ms)
        if leads_ms:
            self.receiving.add(name)
        self.spare_ms[name] = max(0, tolerance_ms - max([0, *lags_ms.values()]))
        if slower := tuple([each for each, lag_ms in lags_ms.items() if lag_ms > tolerance_ms]):
            self.holds[name] = WatermarkHold(slower, tolerance_ms)

    def _map_callers(self, senders: Mapping[str, Iterable[str]]) -> dict[str, set[str]]:
        """Map each stage to those whose callbacks it waits for.

        A read needs its window open too, unless the reader itself waits for that window. Where it
        does so through a topic, that topic feeds both, so the read closes a cycle.
        """
        tables, users = self.flow.tables, {e: {*self._iter_users(e)} for e in self.timings}
        writers = {n: {e for e in users[n] if n not in tables[e].only_read} for n in users}

        def is_read_awaited(name: str, reader: str) -> bool:
            if name in find_transitive_closure({reader}, writers):
                return False
            is_cycle = name in find_transitive_closure({reader}, writers, senders)
            return is_cycle or not self.timings[name].is_timer

        return {n: writers[n] | {e for e in users[n] if is_read_awaited(n, e)} for n in users}

    def _iter_users(self, name: str) -> Iterator[str]:
        """Yield the stages whose callbacks use a stage."""
        if self.flow.tables[name].fed_by is None:
            users = self.flow.get_processors(Access.USES, name)
            yield from (each for each in self.timings if CALLBACK + each in users)

    def _get_inputs(self, name: str) -> frozenset[str]:
        """Return the topics whose records reach a stage without passing another one."""
        users = self.flow.get_processors(Access.USES, name)
        return self.flow.tables[name].fed_by or self._get_read_topics(users)

    def _get_read_topics(self, processors: Iterable[str]) -> frozenset[str]:
        return frozenset[str]().union(*[self.flow.get_targets(e, Access.READS) for e in processors])

    def _find_senders(self, topics: Iterable[str], skipped: Iterable[str] = ()) -> dict[str, int]:
        """Map the stages whose results are forwarded to ``topics`` to `UpstreamStage.lead_ms`."""
        flow, found, seen = self.flow, dict[str, int](), {*skipped}
        waiting = {(0, each) for each in topics}
        while waiting:
            lead_ms, topic = nearest = min(waiting)
            waiting.remove(nearest)
            if topic in seen:
                continue
            seen.add(topic)
            lead_ms += flow.sources[topic].later_ms if topic in flow.sources else 0
            senders = flow.get_processors(Access.SENDS, topic)
            joins = [each for each in self.timings if topic in flow.tables[each].pairs]
            for each in self.timings:
                if (
                    each in joins
                    or CALLBACK + each in senders
                    or topic in flow.tables[each].results
                    or self._feeds_table_join(each, topic)
                ):
                    found[each] = min(lead_ms, found.get(each, lead_ms))
            if not joins:
                sources = flow.origins.get(topic) or self._get_read_topics(senders)
                waiting.update((lead_ms, each) for each in sources)
        return found

    def _feeds_table_join(self, name: str, topic: str) -> bool:
        """Return whether a stage's callback may write a table whose join emits to ``topic``.

        A stage behind the join is assumed only to read that table.
        """
        used = self.flow.get_targets(CALLBACK + name, Access.USES)
        written = used.difference(self.timings, self.flow.tables[name].only_read)
        is_joined = any(topic in self.flow.tables[each].results for each in written)
        return is_joined and topic not in self.flow.find_upstream_topics(self.flow.get_feeds(name))

    def find_next_stages(self, table: str) -> list[str]:
        """Return the stages that a table's callback writes, or to whose input it sends."""
        flow = self.flow
        written = flow.get_targets(CALLBACK + table, Access.USES) - flow.tables[table].only_read
        topics = flow.get_targets(CALLBACK + table, Access.SENDS)
        return [
            each
            for each in self.timings
            if flow.tables[each].fed_by is None
            and (each in written or topics & flow.find_upstream_topics(self._get_inputs(each)))
        ]

    def sort_for_firing(self, names: tuple[str, ...]) -> list[str]:
        """Move each table behind those whose results it needs, if both are due at once."""
        ordered = self._firing_orders.setdefault(names, [])
        waiting = [] if ordered else [*names]

        def is_ready(name: str) -> bool:
            callers = self._callers.get(name, set[str]()).intersection(waiting)
            return all(map(self._has_punctual_timers, callers))

        while waiting:
            ordered.append(next(filter(is_ready, waiting)))
            waiting.remove(ordered[-1])
        return ordered

    def _has_punctual_timers(self, name: str) -> bool:
        """Return whether a stage's results belong after the windows that close with them."""
        timing = self.timings[name]
        return timing.is_timer and not timing.excess_ms and name not in self.holds

    @cached_property
    def fed_topics(self) -> frozenset[str]:
        """The topics that the results of a stage reach."""
        own = *self.flow.sources, *self.flow.origins
        return frozenset(each for each in own if self._find_senders([each]))

    @cached_property
    def merged_topics(self) -> Mapping[str, int]:
        """Maps each topic of results that meets other input to `find_spare_ms`.

        Such a topic is idle between two results, but must not be left out of a watermark.
        """
        flow, found = self.flow, dict[str, int]()
        sources = {**flow.origins} | {topic: each.topics for topic, each in flow.sources.items()}
        for topic in sorted(self.fed_topics.intersection(flow.sources)):
            others = {**sources, topic: frozenset[str]()}
            reached = [find_transitive_closure(flow.get_feeds(e), others) for e in self.timings]
            if any(topic in each and each - sources.keys() for each in reached):
                found[topic] = self.find_spare_ms(topic)
        return found

    def find_spare_ms(self, topic: str) -> int:
        """Return the lowest ``spare_ms`` of the stages that read a topic."""
        readers = [each for each in self.timings if topic in self._get_inputs(each)]
        return min([self.spare_ms[each] for each in readers], default=0)


NO_STAGES: Final = StageGraph(Dataflow((), {}, frozenset(), {}), {})
