"""Runs one seed with each operator. The subprocesses of a sweep call `run_request`."""

from __future__ import annotations

import importlib
import time
from functools import partial

import pytest

from onceflow.engine.runtime import runtime
from onceflow.engine.upgrade import role_watcher
from onceflow.kafka.backpressure import PollLimits
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.deployments.deployer import CONTROL_PLAN, CarelessOperator, Operator, StepFailed
from simulation.deployments.kinds import METHODS, ROLLING, Design, draw_design
from simulation.deployments.oracle import LOST, find_problems, find_problems_after_refusal
from simulation.deployments.surroundings import KEYS, Site

RESULTS_S_MAX = 15
"""How long results may take once the deployment and the trouble have ended."""

_POLL_S = 0.25
"""Idle polls and role checks take most of the CPU time, so both happen five times less often."""

OPERATORS = PLAN, CARELESS, CONTROL = "plan", "careless", "control"

_BACKLOG_S = 3
_ROUNDS_BEFORE, _ROUNDS_AFTER = 2, 2


class Deployment:
    """One simulation, in which an operator deploys the new code of a design."""

    def __init__(self, seed: int, design: Design, operator: str, *, is_verbose: bool) -> None:
        self._design, self._operator, self._is_verbose = design, operator, is_verbose
        self.method = ""
        self.is_refused = False
        with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
            patch.setattr(PollLimits, "poll_idle_s", property(lambda _: _POLL_S, lambda *_: None))
            patch.setattr(role_watcher, "_FAST_POLL_MS", 500)
            if operator == CONTROL:
                patch.setattr(runtime, "refuse_harmful_deployment", _accept_any_deployment)
            self.simulation = simulation = Simulation(seed, directory)
            self._lines: list[str] = []
            if is_verbose:
                simulation.on_log.append(lambda record: self._log(record.getMessage()))
            simulation.run(partial(self._play, patch))
        if is_verbose:  # While a command runs, all that is printed would become its output.
            print(f"\nThe {operator} run:", *self._lines, sep="\n")

    def _log(self, text: str) -> None:
        scheduler = self.simulation.scheduler
        self._lines.append(f"{scheduler.now:.3f} {scheduler.current} {text}")

    def _play(self, patch: pytest.MonkeyPatch) -> None:
        site = Site(self.simulation, self._design, patch)
        kind = CarelessOperator if self._operator == CARELESS else Operator
        try:
            self._deploy(site, kind(site, self._log))
        except StepFailed as failure:
            self.simulation.report_problem(*failure.args)

    def _deploy(self, site: Site, operator: Operator) -> None:
        simulation, design = self.simulation, self._design
        operator.start_old_workers()
        settled = len(site.payments)
        simulation.sleep(_ROUNDS_BEFORE)
        if design.trouble_s:
            site.begin_trouble()
        simulation.sleep(_BACKLOG_S if design.trouble_s else 1)
        plan = operator.fetch_plan() if self._operator == PLAN else CONTROL_PLAN
        self.method = plan["method"]
        calm_s = simulation.scheduler.now + design.trouble_s
        simulation.scheduler.call_later(design.trouble_s, site.end_trouble)
        if isinstance(operator, CarelessOperator):
            self.method = design.careless_method
            self.is_refused = not operator.deploy(self.method)
        else:
            operator.follow(plan)
        deployed = len(site.payments)
        observe = partial(
            site.observe,
            settled=settled,
            deployed=deployed,
            due=deployed + _ROUNDS_AFTER * len(KEYS),
        )
        find = partial(find_problems, design.old, design.new)
        if self.is_refused:
            find = partial(find_problems_after_refusal, design.old)
        until_s = max(calm_s, simulation.scheduler.now) + RESULTS_S_MAX
        while True:
            simulation.sleep(1)
            problems = dict(find(observe()))
            if {*problems} != {LOST} or simulation.problems or simulation.scheduler.now > until_s:
                break
        if simulation.scheduler.now <= until_s:
            problems.pop(LOST, None)
        for each in problems.items():
            simulation.report_problem(*each)


async def _accept_any_deployment(_components) -> None:
    """The control shows what would happen without the refusal."""


def run_request(request: dict) -> dict:
    """Return the fields of an `Outcome`, whose paths say how each operator has fared."""
    seed, started_s = request["seed"], time.process_time()
    design = draw_design(seed, request.get("kinds"))
    deploy = partial(Deployment, seed, design, is_verbose=request.get("is_verbose", False))
    only = request.get("operator")
    runs = {each: deploy(each) for each in ([only] if only else [PLAN, CARELESS])}
    problems, paths = [], {}
    for name, run in runs.items():
        problems += [(kind, f"{name}: {detail}") for kind, detail in run.simulation.problems[:10]]
    if careless := runs.get(CARELESS):
        paths["careless." + ("refused" if careless.is_refused else "exact")] = 1
        if careless.is_refused and not design.may_be_refused:
            problems.append(("needless refusal", f"{CARELESS}: {careless.method}"))
    if planned := runs.get(PLAN):
        method = planned.method
        paths[f"method.{method}"] = 1
        if method in METHODS and METHODS.index(method) > METHODS.index(design.method_max):
            problems.append(("excessive plan", f"{method} instead of {design.method_max}"))
        if not only and design.tried_kinds and method not in {ROLLING, ""}:
            runs[CONTROL] = deploy(CONTROL)
    if control := runs.get(CONTROL):
        paths |= {f"control.{kind}": 1 for kind, _ in control.simulation.problems[:1]}
    return {
        "problems": problems,
        "digest": runs[only or PLAN].simulation.digest,
        "paths": paths,
        "virtual_s": sum(each.simulation.scheduler.now for each in runs.values()),
        "cpu_s": time.process_time() - started_s,
    }


# Import once, before the server forks, what every run would otherwise import again.
for module in ("simulation.workers.run", "onceflow.operate.check.runner", "pydantic", "attrs"):
    importlib.import_module(module)
