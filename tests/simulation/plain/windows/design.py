"""Draws the features of a seed with windows, and builds its program, input and judge."""

from __future__ import annotations

from random import Random

from onceflow.simulation.scheduler import START_WALL_S
from simulation.plain.conditions import STALL_S, Conditions
from simulation.plain.windows.committed import Committed
from simulation.plain.windows.features import FEATURES
from simulation.plain.windows.program import Program
from simulation.plain.windows.records import draw_uses, list_background
from simulation.plain.windows.verdict import Judge

UNDISTURBED_STALL_S = 60
"""How long after the last record a result may come if there is no fault.

That covers a dormant topic's 30 s, the 10 s until a new topic is found, and a join's grace period.
"""
_CLOCK_CHANGES = (
    ("Europe/Berlin", "2026-03-29"),
    ("Europe/Berlin", "2026-10-25"),
    ("America/New_York", "2026-03-08"),
    ("America/New_York", "2026-11-01"),
    ("America/Santiago", "2026-04-05"),  # 23:00 is repeated.
    ("America/Santiago", "2026-09-06"),  # Midnight is skipped.
    ("Australia/Lord_Howe", "2026-10-04"),  # The clocks change by half an hour.
)


class WindowDesign(Conditions):
    """A run of a program with windows."""

    @property
    def start_s(self):
        """The input begins while the workers start, or after their idle timeout."""
        return 1 if self.arrival == "first start" else Random(f"{self.seed} start").choice((2, 8))

    @property
    def stall_s(self):
        return STALL_S if self.draw_faults() else UNDISTURBED_STALL_S

    def build_program(self):
        start_ms = round((START_WALL_S + self.start_s) * 1000)
        zone, clock_change = Random(f"{self.seed} zone").choice(_CLOCK_CHANGES)
        program = Program(self.partitions, start_ms, zone, clock_change)
        for name, feature in FEATURES.items():
            if name in self.features:
                feature.add(program, Random(f"{self.seed} {name} form"))
        for table in program.tables:
            table.waits_for_sources = program.is_pattern and not program.is_aggregated
        return program

    def draw_records(self, program):
        return draw_uses(self.seed, program)

    def list_background(self, program, records):
        return list_background(records, program, self.stall_s)

    def create_committed(self):
        return Committed()

    def create_judge(self, program, records, start_s):
        return Judge(program, records)


def draw_features(seed):
    """Draw in such a way that a new feature changes only the seeds that get it."""
    randoms = {name: Random(f"{seed} {name}") for name in FEATURES}
    steps = [name for name, each in FEATURES.items() if each.is_step]
    steps.sort(key=lambda name: randoms[name].expovariate(FEATURES[name].chance))
    drawn = steps[: Random(f"{seed} steps").choice((1, 1, 2))]
    return [
        name
        for name, each in FEATURES.items()
        if (name in drawn if each.is_step else randoms[name].random() < each.chance)
    ]
