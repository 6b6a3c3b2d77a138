"""``onceflow check``: checks that Kafka and this machine are ready for a worker to start."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import TYPE_CHECKING, Annotated

import typer

from onceflow.cli.console_output import create_console, print_result, print_text
from onceflow.cli.shared_options import OutputOption, with_dataclass_options
from onceflow.cli.target_app_options import (
    KafkaConnectionOptions,
    MaybeAppPath,
)
from onceflow.errors import ConfigError
from onceflow.text_sanitizing import format_one_line

if TYPE_CHECKING:
    from onceflow.decisions.deployment.plan import DeploymentPlan
    from onceflow.operate.check.rules import CheckReport

app = typer.Typer()

_STYLES = {"ok": "green", "skipped": "dim", "warning": "yellow", "failure": "bold red"}
"""Maps the severity of a check result to the color or style in which Rich prints it."""

_INDENT = 9

_NO_CHANGE = "The topology and the state are as the worker that started last has declared them."


@app.command(
    epilog="Exit codes: 0 no check failed (warnings are allowed), 1 a check failed, 2 usage or "
    "configuration error, 3 Kafka is not reachable."
)
@with_dataclass_options(KafkaConnectionOptions)
def check(
    options: KafkaConnectionOptions,
    app_path: MaybeAppPath = None,
    *,
    probe: Annotated[
        bool,
        typer.Option(
            description="Commit a test transaction to a temporary topic, onceflow-check-..., "
            "which is deleted afterwards. With --no-probe, the command creates nothing in Kafka."
        ),
    ] = True,
    sinks: Annotated[
        bool,
        typer.Option(
            "--sinks",
            description="Also open the sinks, as a worker does when it starts. This creates their "
            "tables if they are missing.",
        ),
    ] = False,
    requires_rolling_restart: Annotated[
        bool,
        typer.Option(
            "--require-rolling-restart",
            description="Fail unless the code can be deployed by a rolling restart, or has never "
            "run.",
        ),
    ] = False,
    output: OutputOption = "table",
) -> None:
    """Check the cluster and this machine, and plan the deployment of the code.

    The command checks the brokers, transactions, clock skew, topics, ACLs,
    retention, disk space, the open-file limit, the HTTP port, the coordinator
    and, with --sinks, the sinks. Without an application, it runs only the
    checks that do not need one. See 'onceflow docs commands'.

    It ends with a plan: what has changed since the running version, and the
    steps that deploy it safely. See 'onceflow docs deploying-changes'.

    Example: onceflow check shop:app

    Example: onceflow check --broker localhost:9092 -o json
    """
    from onceflow.engine.runtime.repartition_topic_names import adopt_repartition_names
    from onceflow.operate.check.deployment import PlanRequest
    from onceflow.operate.check.runner import OptionalPreflightCheck, run_preflight_checks

    if requires_rolling_restart and app_path is None:
        raise ConfigError("--require-rolling-restart needs an application, such as shop:app.")
    broker = ("--broker", options.broker) if options.broker else ()
    request = PlanRequest(app_path or "", broker, requires_rolling_restart)
    wanted = {OptionalPreflightCheck.TRANSACTION: probe, OptionalPreflightCheck.SINKS: sinks}
    probes = frozenset(each for each, is_wanted in wanted.items() if is_wanted)
    target = options.resolve_app_and_cluster(app_path, options.timeout_s, warns=False)
    if target.runtime is not None:
        adopt_repartition_names(target.runtime)
    report = asyncio.run(run_preflight_checks(target, probes, options.timeout_s, request))
    print_result(report, output, print_check_report)
    raise typer.Exit(report.exit_code)


def print_check_report(report: CheckReport) -> None:
    """Print the results of ``onceflow check``, one per line, with any suggested fixes."""
    from rich.padding import Padding
    from rich.text import Text

    console = create_console()
    for each in report.findings:
        heading = f"{each.check} ({each.subject})" if each.subject else each.check
        line = Text.assemble(
            (f"{each.level.value:<{_INDENT}}", _STYLES[each.level]),
            (format_one_line(heading), "bold"),
            ": ",
            format_one_line(each.message),
        )
        console.print(line, soft_wrap=True)
        if each.action:
            advice = Text(f"-> {format_one_line(each.action)}")
            console.print(Padding(advice, (0, 0, 0, _INDENT), expand=False))
    for trace in report.traces:
        console.print(Text(f"probe: {format_one_line(trace)}", style="dim"))
    counts = Counter(str(each.level) for each in report.findings)
    summary = ", ".join(f"{counts[level]} {level}" for level in _STYLES)
    console.print(Text(f"{report.outcome.value}: {summary}"))
    if report.plan is not None:
        print_deployment_plan(report.plan)


def print_deployment_plan(plan: DeploymentPlan) -> None:
    from onceflow.decisions.deployment.rules import Method

    lines = ["", f"Deployment plan: {plan.label}"]
    if plan.method is not Method.FIRST_START:
        lines.append("Changes:" if plan.changes else _NO_CHANGE)
    lines += [f"  {e.kind} ({e.subject}), {e.method.label}: {e.description}" for e in plan.changes]
    lines += ["Steps:", *plan.format_steps()]
    if plan.unknown:
        lines += ["The plan cannot know:", *[f"  - {each}" for each in plan.unknown]]
    for line in lines:
        print_text(line)
