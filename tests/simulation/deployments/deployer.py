"""Two operators who know nothing about a change: one follows its plan, and one just deploys."""

from __future__ import annotations

import json
import shlex

from onceflow.simulation.worker import SimulatedWorker
from simulation.deployments.surroundings import APP, REFUSALS, Site

CONTROL_PLAN = {
    "method": "rolling_restart",
    "steps": [{"action": "restart_workers", "app_arguments": {}, "is_optional": False}],
}

WORKERS = 2
STEP_S_MAX = 60
"""How long a worker may take to stop or to become ready, and a command to succeed at last."""

_PAUSES_S = (2, 4, 8)
"""The pauses between the attempts of a command. The last one is repeated."""


class StepFailed(Exception):  # noqa: N818 - named like the other errors
    """The arguments are the kind of the problem and its details."""


class Operator:
    def __init__(self, site: Site, log=lambda _: None) -> None:
        self._site, self._simulation, self._log = site, site.simulation, log
        self._random = site.simulation.scheduler.get_random("operator")

    def start_old_workers(self) -> None:
        self._start([self._site.add_machine("old") for _ in range(WORKERS)])

    def fetch_plan(self) -> dict:
        code, output, errors = self._site.run("new", "check", APP, "--no-probe", "-o", "json")
        if code not in {0, 1} or not (plan := json.loads(output or "{}").get("plan")):
            raise StepFailed("no plan", f"exit code {code}: {output} {errors}")
        self._log(json.dumps(plan, indent=2))
        return plan

    def follow(self, plan: dict) -> None:
        takes_optional_steps = self._random.random() < 1 / 2
        for step in plan["steps"]:
            if takes_optional_steps or not step["is_optional"]:
                self._log(f"step: {step['action']} {shlex.join(step.get('command', ()))}")
                self._site.arguments |= step["app_arguments"]
                getattr(self, f"_{step['action']}")(step)
        if not self._site.is_producing:
            raise StepFailed("incomplete plan", "the producers are still stopped")

    def _run(self, step: dict, timeout_s: float = 0) -> None:
        program, *arguments = step["command"]
        assert program == "onceflow", step
        until_s, pauses_s = self._simulation.scheduler.now + timeout_s, iter(_PAUSES_S)
        while True:
            code, *texts = self._site.run(
                {"running": "old", "new": "new"}[step["code"]], *arguments
            )
            self._log(f"exit code {code}: {''.join(texts)}")
            if not code:
                return
            if self._simulation.scheduler.now >= until_s or self._simulation.problems:
                raise StepFailed("command failed", f"{shlex.join(arguments)}: {''.join(texts)}")
            self._simulation.sleep(next(pauses_s, _PAUSES_S[-1]))

    def _wait(self, step: dict) -> None:
        self._run(step, STEP_S_MAX)

    def _edit_code(self, _step: dict) -> None:
        """The arguments of every step are added anyway."""

    def _delete_topic(self, step: dict) -> None:
        self._site.kafka.delete_topic(step["topic"])

    def _stop_producers(self, _step: dict) -> None:
        self._site.is_producing = False

    def _start_producers(self, _step: dict) -> None:
        self._site.is_producing = True

    def _stop_workers(self, step: dict) -> None:
        workers = self._list_old_machines()
        if "one at a time and 10 s apart" in step.get("description", ""):
            for each in workers[:-1]:
                self._stop([each])
                self._simulation.sleep(10)
        self._stop(workers)

    def _start_workers(self, step: dict) -> None:
        if step["code"] == "running":
            self._start(self._list_old_machines())
            return
        workers = [each for each in self._list_old_machines() if each.process is None]
        self._site.codes |= dict.fromkeys(workers, "new")
        self._start(workers or [self._site.add_machine("new") for _ in range(WORKERS)])

    def _restart_workers(self, _step: dict) -> None:
        """Restart the workers. The first may be stopped again, so that old code gets its state."""
        first, *others = self._list_old_machines()
        repeats = self._site.design.on_stop == "leave" and self._random.random() < 2 / 3
        for worker in [first] * (1 + repeats) + others:
            is_repeated = self._site.codes[worker] == "new"
            self._simulation.sleep(2 * is_repeated)
            self._stop([worker])
            self._simulation.sleep(2 * is_repeated)
            self._site.codes[worker] = "new"
            self._start([worker])
            self._simulation.sleep(self._random.choice((0, 0, 1)))

    def _list_old_machines(self) -> list[SimulatedWorker]:
        return [worker for worker, code in self._site.codes.items() if code == "old"]

    def _stop(self, workers: list[SimulatedWorker]) -> None:
        for each in workers:
            each.shut_down()
        self._expect(lambda: all(each.process is None for each in workers), "stop")

    def _start(self, workers: list[SimulatedWorker]) -> None:
        for each in workers:
            each.start()
        self._expect(lambda: all(map(_is_ready, workers)), "become ready")

    def _expect(self, condition, what: str) -> None:
        problems = self._simulation.problems
        if not self._simulation.wait_until(lambda: problems or condition(), STEP_S_MAX):
            raise StepFailed("step takes too long", f"a worker did not {what}")
        if problems:
            raise StepFailed(*problems.pop(0))


class CarelessOperator(Operator):
    """Reads no plan and no warning, and returns to the old code if a worker does not start."""

    def deploy(self, method: str) -> bool:
        """Restart the workers with the new code, and return whether they have accepted it."""
        machines = self._list_old_machines()
        groups = [[each] for each in machines] if method == "rolling_restart" else [machines]
        for group in groups:
            self._stop(group)
            if self._try_new_code(group):
                continue
            if group is not groups[0]:
                raise StepFailed("refused halfway", "another worker already runs the new code")
            self._site.codes |= dict.fromkeys(group, "old")
            self._start(group)
            return False
        return True

    def _try_new_code(self, workers: list[SimulatedWorker]) -> bool:
        site, known = self._site, {each: len(each.exits) for each in workers}
        footprint, refused = site.describe_footprint(), {}

        def has_decided(worker: SimulatedWorker) -> bool:
            for ended in worker.exits[known[worker] :]:
                if ended.code in REFUSALS and worker not in refused:
                    refused[worker] = ended
                    worker.shut_down()
            return worker.process is None if worker in refused else _is_ready(worker)

        site.codes |= dict.fromkeys(workers, "new")
        site.may_refuse = True
        for each in workers:
            each.start()
        self._expect(lambda: all([*map(has_decided, workers)]), "become ready or refuse")
        site.may_refuse = False
        errors = " ".join(str(each.error) for each in refused.values())
        self._log(errors or "the new code is accepted")
        if refused and len(refused) < len(workers):
            raise StepFailed("refused halfway", errors)
        if refused and site.describe_footprint() != footprint:
            raise StepFailed("refused too late", errors)
        return not refused


def _is_ready(worker: SimulatedWorker) -> bool:
    return worker.runtime is not None and worker.runtime.context.health.check_readiness().ok
