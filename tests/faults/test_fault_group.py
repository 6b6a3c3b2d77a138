"""Random faults in a coordinator cluster of real processes: ``make faults RUNS=100 SEED=7``.

The seed determines the consensus engine, the cluster size, and which fault hits which node after
how many client operations. Killed nodes are restarted, so a majority must always return. The client
history must be linearizable, and all nodes must agree in the end.
"""

from __future__ import annotations

import random

import pytest

from harness.consensus.history import HistoryRecorder
from harness.consensus.links import LinkState
from harness.consensus.process_cluster import open_process_cluster
from onceflow_consensus.transport.codec import CODECS

pytestmark = [pytest.mark.faults, pytest.mark.long]

STEPS = 12
MUCH_RATIO = 0.25
SNAPSHOT_LOG_BYTES = 16_384
"""So small that snapshots are taken all the time."""


class Harm:
    """Does harm to a group, to less than half of its members at a time."""

    def __init__(self, group, chance):
        self.group, self.chance = group, chance
        self.hurt: dict[int, str] = {}

    async def step(self):
        """Mend somebody, or hurt somebody who is well while a majority would be left."""
        bearable = (len(self.group.ids) - 1) // 2
        if self.hurt and (len(self.hurt) >= bearable or self.chance.random() < 0.5):
            self.mend(self.chance.choice(sorted(self.hurt)))
            return
        well = [member for member in self.group.ids if member not in self.hurt]
        leads = await self.group.leader()
        victim = leads if leads in well and self.chance.random() < 0.5 else self.chance.choice(well)
        self.hurt[victim] = how = self.chance.choice(("kill", "freeze", "cut", "silence"))
        if how == "kill":
            self.group.kill(victim)
        elif how == "freeze":
            self.group.freeze(victim)
        else:
            self.group.isolate(victim, LinkState.CUT if how == "cut" else LinkState.SILENT)
        if self.chance.random() < MUCH_RATIO:
            await self.group.write_much()  # so that the victim gets a snapshot when it is back

    def mend(self, member):
        how = self.hurt.pop(member)
        if how == "kill":
            self.group.start(member)
        elif how == "freeze":
            self.group.thaw(member)
        else:
            self.group.heal()
            for other, still in self.hurt.items():
                if still in ("cut", "silence"):
                    self.group.isolate(other, LinkState.CUT if still == "cut" else LinkState.SILENT)

    def mend_all(self):
        for member in sorted(self.hurt):
            self.mend(member)


async def test_cluster_stays_linearizable_and_converges_under_random_faults(random_run, tmp_path):
    chance = random.Random(random_run)
    engine = chance.choice([each.value for each in CODECS])
    size = chance.choice((3, 3, 5))
    print(f"{engine}, {size} members")
    options = {"engine": engine, "snapshot-log-bytes": str(SNAPSHOT_LOG_BYTES)}
    async with open_process_cluster(tmp_path, size=size, **options) as group:
        await group.leader()
        harm = Harm(group, chance)
        async with HistoryRecorder(group, seed=chance.randrange(1_000_000), clients=6) as recorder:
            for _ in range(STEPS):
                await recorder.wait_more(chance.randrange(1, 120))
                await harm.step()
            harm.mend_all()
            await recorder.wait_more(50)
        recorder.judge(tmp_path / "history.jsonl")
        await group.wait_equal()
