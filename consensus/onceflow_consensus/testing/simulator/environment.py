"""The simulated network, and the environment that all simulated processes share.

The network loses, delays, duplicates and reorders messages. It may also deliver any recently sent
message again. A *cut* link drops messages, and a *clogged* link delays them. Links are one-way, so
disconnecting two nodes takes two cuts.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import Random

from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.replica import PeerMessage
from onceflow_consensus.testing.simulator.engine_invariants import EngineInvariantChecker
from onceflow_consensus.testing.simulator.fault_plan import SimulationSetup
from onceflow_consensus.testing.simulator.safety_checker import SafetyPropertyChecker

_REMEMBERED_MESSAGES = 512

Link = tuple["PeerId", "PeerId"]
"""A directed network link: (sender, receiver)."""


class SimulatedNetwork:
    """A simulated network that decides whether and when each message arrives.

    It calls ``arrive`` to schedule a delivery.

    Attributes:
        loss, duplication: the current fractions of lost and of duplicated messages.
        extra_delay_ms: the delay that is added to every message. ``end_lossy_period`` resets it,
            together with ``loss`` and ``duplication``.
        cuts: maps a link to the time until which it drops messages.
        clogs: maps a link to the time until which it holds messages back.
        below_share: the fraction of appends that are rewritten to start at an earlier index; see
            ``SimulationSetup``.
    """

    def __init__(
        self,
        setup: SimulationSetup,
        rng: Random,
        counts: Counter[str],
        arrive: Callable[[PeerMessage, int], None],
    ) -> None:
        self._setup = setup
        self._rng = rng
        self._counts = counts
        self._arrive = arrive
        self._sent: deque[PeerMessage] = deque(maxlen=_REMEMBERED_MESSAGES)
        self._delays_ms = setup.delays_ms
        self.cuts: dict[Link, int] = {}
        self.clogs: dict[Link, int] = {}
        self.below_share = setup.below_share
        self.end_lossy_period()

    def end_lossy_period(self) -> None:
        self.loss = self._setup.loss
        self.duplication = self._setup.duplication
        self.extra_delay_ms = 0
        self._has_losses = bool(self.loss or self.duplication)

    def start_lossy_period(self, loss: float, duplication: float, extra_delay_ms: int) -> None:
        """Start a period of increased message loss, duplication and delay."""
        self.loss, self.duplication, self.extra_delay_ms = loss, duplication, extra_delay_ms
        self._has_losses = True

    def heal(self) -> None:
        """Restore all cut or delayed links, and end any period of increased message loss."""
        self.cuts.clear()
        self.clogs.clear()
        self.end_lossy_period()

    def disable_faults(self) -> None:
        """Restore all links, and make the network fully reliable from now on.

        Messages are no longer lost, duplicated, randomly delayed or rewritten.
        """
        self.heal()
        self.loss = self.duplication = self.below_share = 0.0
        self._has_losses = False
        self._delays_ms = (1,)

    def send(self, messages: Iterable[PeerMessage]) -> list[PeerMessage]:
        """Schedule the delivery of messages, and return those that are lost immediately."""
        lost: list[PeerMessage] = []
        draw = self._rng.random
        delays = self._delays_ms
        for message in messages:
            self._sent.append(message)
            if self._has_losses:
                fate = draw()
                if fate < self.loss:
                    self._counts["messages lost"] += 1
                    lost.append(message)
                    continue
                if fate > 1 - self.duplication:
                    self._counts["messages doubled"] += 1
                    self._arrive(message, delays[int(draw() * len(delays))] * 3)
            delay_ms = delays[int(draw() * len(delays))] + self.extra_delay_ms
            self._arrive(message, delay_ms)
        return lost

    def replay(self, count: int) -> None:
        """Deliver randomly chosen earlier messages again."""
        for _ in range(min(count, len(self._sent))):
            self._counts["messages replayed"] += 1
            self._arrive(self._rng.choice(self._sent), 1)

    def get_link_delay(self, link: Link, now_ms: int) -> int | None:
        """Return the extra delay, in milliseconds, for a message that arrives on a faulty link.

        There are two special results. None means that the link has no fault. Zero means that the
        link is cut, so the message is lost.
        """
        if self.cuts and self.cuts.get(link, 0) > now_ms:
            self._counts["messages cut off"] += 1
            return 0
        if self.clogs and (until := self.clogs.get(link, 0)) > now_ms:
            self._counts["messages held back"] += 1
            return until - now_ms + self._rng.randrange(3)
        return None


TICK_MS = 10
"""The simulated time between two ticks of a replica, unless its clock drifts."""


@dataclass(slots=True)
class ProcessEnvironment:
    """The parts of the simulation that a simulated process can access.

    ``schedule`` runs a callback with one argument after a delay in milliseconds. The callback
    returns the replica that now has work to do, or None.
    """

    setup: SimulationSetup
    choice: Random
    counts: Counter[str]
    ledger: SafetyPropertyChecker
    rules: EngineInvariantChecker
    network: SimulatedNetwork
    schedule: Callable[[int, Callable[..., object], object], None]
