"""Random runs of workers with sinks on real systems: which systems, which faults, from a seed.

A plan is decided before the run begins; the machine's speed changes when a fault meets the
application, not which faults there are.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

from harness.kafka.fault_rules import Fault as Wire
from harness.kafka.wire_format import Api
from onceflow.decisions.commit.crash_points import CrashPoint

SESSION_S = 6.0
"""Of workers whose partitions others take over."""
END_FAULTS = (
    Wire.DELAY_REQUEST,
    Wire.DELAY_RESPONSE,
    Wire.CUT_BEFORE,
    Wire.CUT_AFTER,
    Wire.DUPLICATE,
    Wire.DROP_RESPONSE,
)
REQUESTS = (
    Api.TXN_OFFSET_COMMIT,
    Api.ADD_OFFSETS_TO_TXN,
    Api.ADD_PARTITIONS_TO_TXN,
    Api.INIT_PRODUCER_ID,
    Api.PRODUCE,
)

KINDS_OF_SINKS = ("postgres", "mariadb", "files", "outbox_sqlite", "outbox_postgres", "topics")
DATABASES = {"postgres": "postgres", "outbox_postgres": "postgres", "mariadb": "mariadb"}
"""By kind of sink, the server that it needs."""

OF_WORKERS = {"crash": 6, "kill": 2, "kill_all": 1, "leave": 1, "pause": 1, "zombie": 2, "join": 2}
OF_NETWORK = {
    "kafka_parted": 2,
    "kafka_cut": 1,
    "kafka_request": 2,
    "late_commit": 2,
    "group_parted": 1,
}
OF_DATABASES = {
    "database_killed": 2,
    "database_paused": 1,
    "database_restarted": 1,
    "database_parted": 2,
}
OF_MEMBERS = {"member_killed": 1, "member_paused": 1}
OF_THREE_MEMBERS = {"majority_lost": 1, "leader_moved": 1, "member_replaced": 1, "group_wiped": 1}
OF_BROKERS = {"broker_killed": 1, "broker_stopped": 1, "broker_paused": 1}
"""Kinds of faults with their weights. A broker ends only where others remain."""

WHILE = ("kill", "kill_all", "pause", "kafka_cut", "member_killed", "member_paused")
"""What may happen while another fault lasts."""


@dataclass(frozen=True)
class Fault:
    """One fault: what, to whom, and details that its kind needs.

    seconds: how long it lasts, of those that last. number: picks a broker, member or database.
    meanwhile: a second fault that happens while this one lasts.
    """

    kind: str
    worker: str
    after_rows: int
    seconds: float
    number: int
    point: str
    passing: int
    api: int
    fault: str
    meanwhile: Fault | None = None


@dataclass(frozen=True)
class SinkPlan:
    """One run."""

    sinks: tuple[str, ...]
    roll_s: float
    brokers: int
    members: int
    protocol: str
    static: bool
    workers: tuple[str, ...]
    faults: tuple[Fault, ...]


def make_sink_plan(run):
    """The plan of a random run, named by its seed and number."""
    chance = random.Random(f"systems {run}")
    sinks = tuple(sorted(chance.sample(KINDS_OF_SINKS, chance.choice((1, 1, 2, 2, 3)))))
    only_files = sinks == ("files",)
    protocol = chance.choice(("classic", "classic", "consumer"))
    plan = {
        "sinks": sinks,
        "roll_s": chance.choice((0.0, 0.5) if only_files else (0.0, 0.5, 3_600.0)),
        "brokers": chance.choice((1, 1, 3)),
        "members": chance.choice((1, 3, 3)),
        "protocol": protocol,
        # Under KIP-848 a static member that comes back early is refused: its place is taken.
        "static": protocol == "classic" and chance.random() < 0.6,
        "workers": tuple("ab"[: chance.choice((1, 2, 2))]),
    }
    others = OF_NETWORK | OF_MEMBERS
    if any(sink in DATABASES for sink in sinks):
        others = others | OF_DATABASES
    if plan["members"] > 1:
        others = others | OF_THREE_MEMBERS
    if plan["brokers"] > 1:
        others = others | OF_BROKERS
    # Not about workers alone, in most runs.
    sorts = [OF_WORKERS, others, *chance.sample((OF_WORKERS, others, others), 1)]
    sorts = chance.sample(sorts, chance.choice((2, 3)))
    faults = tuple(_fault(chance, kinds, plan["workers"]) for kinds in sorts)
    return SinkPlan(**plan, faults=faults)


def _fault(chance, kinds, workers):
    fault = _alone(chance, kinds, workers)
    if fault.kind in OF_WORKERS or chance.random() < 0.6:
        return fault
    within = {each: 1 for each in WHILE if each != fault.kind}
    return replace(fault, meanwhile=_alone(chance, within, workers))


def _alone(chance, kinds, workers):
    kind = chance.choices(list(kinds), list(kinds.values()))[0]
    api = chance.choice((Api.END_TXN, *REQUESTS))
    longest_s = SESSION_S + 2.0 if kind.endswith("_parted") else 4.0
    return Fault(
        kind,
        chance.choice(workers),
        after_rows=chance.randrange(20, 120),
        seconds=round(chance.uniform(0.3, longest_s), 1),
        number=chance.randrange(6),
        point=chance.choice(list(CrashPoint)).value,
        passing=chance.randrange(1, 6),
        api=int(api),
        fault=chance.choice(END_FAULTS if api is Api.END_TXN else END_FAULTS[:4]).name,
    )
