"""Seeded plans for random fault runs on real systems: which sinks to use and which faults to
inject.

A plan is fixed before the run begins. The machine's speed affects when a fault hits the
application, but not which faults occur.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

from harness.kafka.fault_rules import Fault as Wire
from harness.kafka.wire_format import Api
from onceflow.decisions.commit.crash_points import CrashPoint

SESSION_S = 6.0
"""The session timeout of workers whose partitions others take over."""
END_TXN_FAULTS = (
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

WORKER_FAULTS = {
    "crash": 6,
    "kill": 2,
    "kill_all": 1,
    "leave": 1,
    "pause": 1,
    "zombie": 2,
    "join": 2,
}
NETWORK_FAULT_WEIGHTS = {
    "kafka_parted": 2,
    "kafka_cut": 1,
    "kafka_request": 2,
    "late_commit": 2,
    "group_parted": 1,
}
DATABASE_FAULTS = {
    "database_killed": 2,
    "database_paused": 1,
    "database_restarted": 1,
    "database_parted": 2,
}
NODE_FAULTS = {"member_killed": 1, "member_paused": 1}
THREE_NODE_FAULTS = {"majority_lost": 1, "leader_moved": 1, "member_replaced": 1, "group_wiped": 1}
BROKER_FAULTS = {"broker_killed": 1, "broker_stopped": 1, "broker_paused": 1}
"""Kinds of faults with their weights. A broker fails only if others remain."""

CONCURRENT_FAULTS = ("kill", "kill_all", "pause", "kafka_cut", "member_killed", "member_paused")
"""The faults that may occur during another fault."""


@dataclass(frozen=True)
class Fault:
    """One planned fault: its kind, its target, and the parameters that its kind needs.

    Fields:
        seconds: the duration, for faults that have one.
        number: selects a broker, coordinator node or database.
        meanwhile: a second fault that occurs during this one.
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
    """The sinks, topology and faults of one run."""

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
        # Under KIP-848 a static member that rejoins early is rejected: its id is still in use.
        "static": protocol == "classic" and chance.random() < 0.6,
        "workers": tuple("ab"[: chance.choice((1, 2, 2))]),
    }
    others = NETWORK_FAULT_WEIGHTS | NODE_FAULTS
    if any(sink in DATABASES for sink in sinks):
        others = others | DATABASE_FAULTS
    if plan["members"] > 1:
        others = others | THREE_NODE_FAULTS
    if plan["brokers"] > 1:
        others = others | BROKER_FAULTS
    # Most runs also get faults other than worker faults.
    sorts = [WORKER_FAULTS, others, *chance.sample((WORKER_FAULTS, others, others), 1)]
    sorts = chance.sample(sorts, chance.choice((2, 3)))
    faults = tuple(_plan_fault(chance, kinds, plan["workers"]) for kinds in sorts)
    return SinkPlan(**plan, faults=faults)


def _plan_fault(chance, kinds, workers):
    fault = _plan_single_fault(chance, kinds, workers)
    if fault.kind in WORKER_FAULTS or chance.random() < 0.6:
        return fault
    within = {each: 1 for each in CONCURRENT_FAULTS if each != fault.kind}
    return replace(fault, meanwhile=_plan_single_fault(chance, within, workers))


def _plan_single_fault(chance, kinds, workers):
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
        fault=chance.choice(END_TXN_FAULTS if api is Api.END_TXN else END_TXN_FAULTS[:4]).name,
    )
