"""The steps from which conditions are written, on a simulated or a real deployment."""

from __future__ import annotations

import math
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from dataclasses import replace
from itertools import count, cycle
from operator import attrgetter

from acceptance.model import Downtime, Record
from acceptance.verdict import SLACK_S, find_symptoms, schedule
from onceflow.kafka.partitioner import partition_for
from simulation.savepoint_command import REPEATS

DAY_S = 86_400
PARTITIONS = 4
KEYS = tuple(map(str, range(2000)))

METADATA_AGE_S = 10
"""How long a producer may use an old partition count."""

TABLE_CONFIG = {"cleanup.policy": "compact", "min.compaction.lag.ms": str(9 * DAY_S * 1000)}
"""Topics of reference data keep all versions that the oldest input can look up."""


def now_s() -> int:
    """Return the next whole second, so that timestamps are exact in milliseconds."""
    return math.ceil(time.time())


class Run:
    """One application under one condition. The simulation makes the module ``time`` virtual."""

    def __init__(self, application, deployment) -> None:
        self.application = application
        self.deployment = deployment
        self.downtimes: list[Downtime] = []
        self.true_warnings: set[str] = set()
        self.postponed_s: Counter[str] = Counter()
        """How much longer than `SLACK_S` the results in an output may take."""
        self._written: list[Record] = []
        self._planned: list[Record] = []
        self._numbers = count()
        self._has_loaded_tables = False
        self._interrupted_calls: list[int] = []
        self._choose_partition: Callable[[Record], int | None] = lambda _: None

    def set_up(
        self, *, partitions: int = PARTITIONS, workers: int = 2, reference_rows: int = 200
    ) -> None:
        """Create the topics and their reference data, whose most used rows come last."""
        time_s = now_s() - 8 * DAY_S
        for number in reversed(range(reference_rows)):
            self._planned += self.application.reference(str(number), time_s)
        tables, inputs = {each.topic for each in self._planned}, self.application.INPUTS
        for topic in (*inputs, *self.application.OUTPUTS):
            config = TABLE_CONFIG if topic in tables else {}
            self.deployment.create_topic(topic, inputs.get(topic) or partitions, config)
        self.deployment.install(partitions, workers)
        self.wait(0)

    def plan(self, times: Iterable[float], keys: Sequence[str] = KEYS) -> None:
        """Plan a business event for each time. The next wait writes the records of past times."""
        for time_s in times:
            number = next(self._numbers)
            self._planned += self.application.traffic(number, keys, time_s)
            # An initial load may or may not include an update, so an oracle could not judge it.
            if self._has_loaded_tables and hasattr(self.application, "updates"):
                self._planned += self.application.updates(number, keys, time_s)

    def plan_live(self, duration_s: int, keys: Sequence[str] = KEYS) -> None:
        self.plan(range(now_s(), now_s() + duration_s, self.application.INTERVAL_S), keys)

    def plan_bulk_insert(self, time_s: float) -> None:
        """Plan so many new rows of reference data that later changes take many commits to reach."""
        for number in range(self.deployment.prepare_long_load()):
            self._planned += self.application.reference(f"new-{number}", time_s)

    def plan_late_record(self, delay_s: float, keys: Sequence[str]) -> None:
        record, *_ = self.application.traffic(next(self._numbers), keys, now_s() - delay_s)
        self._planned.append(record._replace(delay_s=delay_s))

    def wait(self, duration_s: float) -> None:
        """Let time pass, and write the planned records at their times."""
        end_s = time.time() + duration_s
        planned = sorted(self._planned, key=attrgetter("written_s"))
        due = [each for each in planned if each.written_s <= end_s]
        self._planned = planned[len(due) :]
        for record in due:
            self.deployment.sleep_until(record.written_s)
            self.deployment.write(record, self._choose_partition(record))
        self._written += due
        self.deployment.flush()
        self.deployment.sleep_until(end_s)

    def start(self, workers: Sequence = ()) -> None:
        """Start the application for the first time, by default on all workers."""
        self.wait(0)
        self.downtimes.append(Downtime(-math.inf, time.time()))
        self._start(workers or self.deployment.workers)

    def start_and_load(self, workers: Sequence = ()) -> None:
        """Start the application, and let it load its tables before traffic begins."""
        self.start(workers)
        self.wait(SLACK_S)
        self._has_loaded_tables = True

    def restart(self, workers: Sequence, down_s: float) -> None:
        """Send SIGTERM, and start the workers ``down_s`` after their exit."""
        stopped_s = time.time()
        self._stop(workers)
        self.wait(down_s)
        self.downtimes.append(Downtime(stopped_s, time.time()))
        self._start(workers)

    def grow(self, topic: str, before: int, after: int) -> None:
        """Add partitions to a topic. For a while, every second record still uses the old count."""
        counts, until_s = cycle((after, before)), time.time() + METADATA_AGE_S

        def choose_partition(record: Record) -> int | None:
            if record.topic != topic:
                return None
            known = next(counts) if record.written_s < until_s else after
            return partition_for(record.key.encode(), known)

        self.deployment.add_partitions(topic, after)
        self._choose_partition = choose_partition

    def follow_advice(self) -> None:
        """If workers exit, run the rescale that they advise, and the steps that it then names."""
        deployment, workers, began_s = self.deployment, self.deployment.workers, time.time()
        with deployment.collect_data_at_risk_errors() as errors:
            self.wait(SLACK_S)
            if all(map(deployment.is_running, workers)):
                return
            self._stop(workers)
        self._interrupted_calls = self._list_calls_without_result()
        # The last transaction, which is aborted, may have written a key in a second partition.
        self.true_warnings |= {"table_key_split"} & deployment.observe().warnings.keys()
        advice = {e for text in errors for e in re.findall(r"rescale MODULE:APP (\S+)=(\d+)", text)}
        assert len(advice) == 1, errors
        [(topic, partitions)] = advice
        if self._rescale(topic, int(partitions)) == "settling":
            self._start(workers)
            self.wait(2 * METADATA_AGE_S)
            self._stop(workers)
            assert self._rescale(topic, int(partitions)) == "done"
        deployment.set_partitions_in_code(int(partitions))
        self.downtimes.append(Downtime(began_s, time.time()))
        self._start(workers)

    def save_and_restore(self, after_s: float) -> None:
        """Take a savepoint, and later return to it. The results in between no longer count."""
        deployment, began_s = self.deployment, time.time()
        code, message = self._wait_for(deployment.start_savepoint_command("create"))
        assert code == 0, message
        self.wait(after_s)
        self._stop(deployment.workers)
        self.wait(1)
        deployment.forget_results_since_cut()
        self._interrupted_calls = self._list_calls_without_result()
        options = ["--execute", *REPEATS]
        code, message = self._wait_for(deployment.start_savepoint_command("restore", *options))
        if code and (
            topics := re.findall(r"--at-end ([\w-]+)", message)
        ):  # Nobody else writes them.
            options += [f"--at-end={each}" for each in topics]
            code, message = self._wait_for(deployment.start_savepoint_command("restore", *options))
        assert code == 0, message
        self.downtimes.append(Downtime(began_s, time.time()))
        self._start(deployment.workers)

    def _wait_for(self, command: Future):
        """Write the planned input until a command has ended, and return its outcome."""
        while not command.done():
            self.wait(0.5)
        return command.result()

    def _list_calls_without_result(self) -> list[int]:
        """Return the latest calls, as many as lack a result. All calls take the same time."""
        seen, expected = self.deployment.observe(), self.application.expect(self._written)
        outputs = {each.output for each in expected if each.needs_call}
        return [*seen.calls][sum(each.output in outputs for each in seen.results) :]

    def _rescale(self, topic: str, partitions: int) -> str:
        """Run the command while the input continues, and return its stage."""
        same_keys: list[str] = []
        while True:
            outcome = self.deployment.start_rescale(topic, partitions, METADATA_AGE_S, same_keys)
            text = self._wait_for(outcome)
            if text in ("settling", "done"):
                return text
            asked = re.findall(r"--record-key (\S+)=same", text)
            assert {*asked} - {*same_keys}, text
            same_keys += asked

    def _start(self, workers: Sequence) -> None:
        for worker in workers:
            self.deployment.start(worker)

    def _stop(self, workers: Sequence) -> None:
        stopped_s = time.time()
        for worker in workers:
            self.deployment.stop(worker)
        while any(map(self.deployment.is_running, workers)):
            assert time.time() < stopped_s + 45, (
                "a worker has outlasted the recommended stop timeout"
            )
            self.wait(0.5)

    def finish(self) -> dict[str, list[str]]:
        """Write the remaining input, wait until all results should be there, and judge them."""
        while self._planned:
            self.wait(1)
        expected = self.application.expect(self._written)
        expected = schedule(expected, self.downtimes, self.deployment.call_s)
        expected = [e._replace(due_s=e.due_s + self.postponed_s[e.output]) for e in expected]
        deadline_s = max(time.time(), *(each.due_s for each in expected)) + SLACK_S
        self.deployment.sleep_until(deadline_s)
        while True:
            seen = self.deployment.observe()
            seen = replace(seen, calls=seen.calls - Counter(self._interrupted_calls))
            symptoms = find_symptoms(expected, seen, self.true_warnings)
            is_complete = not any(each.startswith("missing") for each in symptoms)
            if is_complete or time.time() >= deadline_s + self.deployment.PATIENCE_S:
                return symptoms
            self.wait(5)
