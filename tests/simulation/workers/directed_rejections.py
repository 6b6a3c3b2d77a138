"""Scripted scenarios in which a sink rejects rows."""

from __future__ import annotations

from onceflow.simulation.scheduler import START_WALL_S
from onceflow.simulation.simulation import Simulation
from simulation.workers.model import (
    ALWAYS,
    Agent,
    Error,
    Failure,
    Plan,
    Record,
    Sink,
    Source,
    Step,
    Style,
)
from simulation.workers.scenario import run_plan


def shared_sink_rejects_rows(simulation: Simulation) -> None:
    """Of two agents, only the one whose row is rejected fails, even if the sink names no row."""
    start_ms = int(START_WALL_S) * 1000
    records = tuple(Record(f"a{n}", "a", "k0", "k0", start_ms + n, at_s=n) for n in range(12))
    failures = tuple(Failure(each.id, "end", Error.REJECTED_ROW, ALWAYS) for each in records)
    agents = tuple(
        Agent(
            f"g{n}",
            Source.A,
            Style.PLAIN,
            (Step.ROW,),
            "dead_letter",
            sinks=(Sink.TWO_PHASE,),
            failures=failures[n::3],
        )
        for n in range(2)
    )
    run_plan(Plan(0, agents, records, settings={}), simulation)


REJECTION_SCENARIOS = {"shared_sink_rejects_rows": shared_sink_rejects_rows}
