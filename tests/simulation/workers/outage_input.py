"""Draws the input of `outages`, and writes it to Kafka."""

from __future__ import annotations

import json
from itertools import count
from random import Random
from typing import NamedTuple

from onceflow.kafka.partitioner import partition_for
from onceflow.simulation.kafka import Cluster
from simulation.workers.outage_design import (
    DERIVED_PRICES,
    FIRST_EXTENDED_SEED,
    REKEYING,
    SENDS,
    STEP_MS,
    Design,
)

RECORDS = 16
COUNTRIES = 4
QUIET_AGE_MS = 11_000 * STEP_MS
TABLES = ("prices", "tiers", "versioned")
"""The followed tables that change. Each has the name of its topic and of its feature."""


class Event(NamedTuple):
    """An input record. Records with the same ``token`` are duplicates if they are close enough.

    In the topic of a table, it sets the entry of its ``key`` to its ``number``.
    """

    number: int
    topic: str
    account: str
    token: str
    at_ms: int
    failure: str = ""
    key: str = ""
    country: str = ""
    """The key to look up in the global table."""

    def is_right_side(self, design: Design) -> bool:
        """Return whether the event goes to the right topic of a join, instead of ``topic``."""
        return "join" in design.get_steps(self.topic) and self.number % 2 == 1


class InputWriter:
    """Writes the input of one seed. ``events`` lists what it has written, in time order."""

    def __init__(self, kafka: Cluster, design: Design, seed: int) -> None:
        self.kafka, self.design, self.seed, self.events = kafka, design, seed, list[Event]()
        self.is_extended, self.rng = seed >= FIRST_EXTENDED_SEED, Random(f"input {seed}")
        self.quiet_partition, self.countries = None, [""]

    def create_topics(self) -> None:
        design = self.design
        topics = [*design.routes, "prices", "owners", "out"]
        topics += sorted(design.features & {"tiers", "versioned", "global"})
        topics += ["prices-sent"] * design.has("prices by send")
        for name in design.routes:
            steps = design.get_steps(name)
            topics += [f"{name}-right"] * ("join" in steps)
            topics += [design.get_target(name, n) for n, step in enumerate(steps) if step in SENDS]
        for topic in dict.fromkeys(topics):
            self.kafka.create_topic(topic, design.partitions)
        for number in range(0 if self.is_extended else design.partitions):  # the initial load
            keys = (b"none%d" % each for each in count())
            key = next(each for each in keys if partition_for(each, design.partitions) == number)
            self.kafka.append("prices", key, b"0", partition=number, timestamp_ms=1)

    def begin_phase(self, phase: str, start_ms: int) -> None:
        """Draw the events of a phase, and write the records that precede them."""
        self.phase, rng = phase, Random(self.seed)
        self.drawn = [self.draw_event(rng, n, start_ms + n * STEP_MS) for n in range(RECORDS)]
        if phase == "backlog" and self.design.has("global"):
            self.add_countries(start_ms - QUIET_AGE_MS - STEP_MS)
        if phase == "backlog" and self.design.has("quiet"):
            self.write_old_record(start_ms - QUIET_AGE_MS)
        self.write_partner(self.drawn[0], start_ms - 3)

    def draw_event(self, rng: Random, number: int, at_ms: int) -> Event:
        design, phase = self.design, self.phase
        topic = rng.choice([*design.routes, *design.routes, *design.features & {"prices"}])
        if design.has("quiet") and number == RECORDS - 1:
            topic = "a"  # This record shows that the topic is live.
        account, failure = f"{phase}-{rng.randrange(3)}", ""
        if self.seed % 4 == 0 and rng.random() < 0.1:
            failure = rng.choice(("before", "after", "always"))
        token = f"{phase}{topic}{rng.randrange(8)}"
        key = f"k{rng.randrange(6)}" if REKEYING & {*design.get_steps(topic)} else account
        return Event(number, topic, account, token, at_ms, failure, key)

    def add_countries(self, at_ms: int) -> None:
        """Write entries of the global table, which all later events look up."""
        self.countries = [f"{self.phase}-{number}" for number in range(COUNTRIES)]
        for country in self.countries:
            self.produce("global", country, country.upper(), at_ms)

    def write_old_record(self, at_ms: int) -> None:
        live, keys = self.get_partition(self.drawn[-1].key), map("quiet-{}".format, count())
        key = next(each for each in keys if self.get_partition(each) != live)
        event = Event(0, "a", key, key, at_ms, key=key)
        if self.design.has("late owners"):
            self.produce("owners", key, 0, at_ms - 1)
        self.write_partner(event, at_ms - 1)
        self.write_event(event)
        self.quiet_partition = self.get_partition(key)

    def write_step(self, number: int) -> None:
        """Write one event of the phase, and the records around it."""
        event = self.drawn[number]
        if number + 1 < RECORDS:  # Another event lies between the two records of a pair.
            self.write_partner(self.drawn[number + 1], event.at_ms - 2)
        for table in TABLES if self.is_extended else ():
            if self.design.has(table) and self.rng.random() < 0.5:
                reader = self.rng.choice(self.drawn)
                key = reader.key if table == "tiers" else reader.account
                self.write_event(Event(number, table, reader.account, "", event.at_ms - 1, key=key))
        if self.is_extended or (self.phase, event.topic) != ("backlog", "prices"):
            self.write_event(event)
        if self.design.has("late owners") and number % 5 == 4:
            self.produce("owners", f"{self.phase}-{number // 5}", number, event.at_ms + 1)

    def write_partner(self, event: Event, at_ms: int) -> None:
        """Write the earlier record of an event's pair, if its route has a join."""
        if "join" in self.design.get_steps(event.topic) and not self.is_omitted(event):
            topic = event.topic if event.is_right_side(self.design) else f"{event.topic}-right"
            self.produce(topic, event.key, event.number, at_ms)

    def write_event(self, event: Event) -> None:
        if self.is_omitted(event):
            return
        event = event._replace(country=self.rng.choice(self.countries))
        self.events.append(event)
        topic, key, value = event.topic, event.key, event._asdict()
        if not self.is_extended:  # The size of the records decides when a sort buffer spills.
            del value["key"], value["country"]
        if topic == "prices" and self.design.has(*DERIVED_PRICES):
            key = f"row of {key}"
        elif topic in TABLES:
            value = event.number
        elif event.is_right_side(self.design):
            topic += "-right"
        self.produce(topic, key, value, event.at_ms)

    def is_omitted(self, event: Event) -> bool:
        return event.topic == "a" and self.get_partition(event.key) == self.quiet_partition

    def get_partition(self, key: str) -> int:
        return partition_for(key.encode(), self.design.partitions)

    def produce(self, topic: str, key: str, value: object, at_ms: int) -> None:
        encoded, partition = json.dumps(value).encode(), self.get_partition(key)
        self.kafka.append(topic, key.encode(), encoded, partition=partition, timestamp_ms=at_ms)
