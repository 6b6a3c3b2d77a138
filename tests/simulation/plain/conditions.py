"""The conditions under which the program of a seed runs."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from onceflow.simulation.faults import Fault, FaultKind, draw_faults

ARRIVALS = "live", "first start", "outage"
STALL_S = 120
"""How long after the last record and fault a result may come.

A crash can delay the input by the transaction timeout, and its idle timeout is twice that delay.
"""
_FAULT_KINDS = (
    FaultKind.KILL,
    FaultKind.STOP,
    FaultKind.PAUSE,
    FaultKind.LOST_DISK,
    FaultKind.ABORTABLE_ERROR,
    FaultKind.COMMIT_RESPONSE_LOST,
    FaultKind.BROKER_OUTAGE,
    FaultKind.NETWORK_PARTITION,
)
_FAULTS_MAX = 2
_FAULT_S_MAX = 1.0


@dataclass(frozen=True)
class Conditions:
    """One run. With the ``arrival`` "outage", no worker runs during the middle of the input.

    A subclass builds the program, its input and its judge from the ``features``.
    """

    seed: int
    features: list[str]
    partitions: int
    workers: int
    arrival: str
    has_faults: bool

    def list_background(self, program, records):
        """Return records that follow the input while the run lasts, and are not judged."""
        return []

    def draw_faults(self):
        random = Random(f"{self.seed} faults")
        faults = draw_faults(random, self.workers, 1.5, _FAULT_KINDS) if self.has_faults else []
        return [
            Fault(e.kind, e.at_s, e.worker, min(e.duration_s, _FAULT_S_MAX), e.point)
            for e in faults[:_FAULTS_MAX]
        ]
