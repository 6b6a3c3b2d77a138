"""``onceflow agent``: pauses and resumes one agent while the workers keep running."""

from __future__ import annotations

from typing import Annotated, Literal

import typer

from onceflow.cli.console_output import print_message
from onceflow.cli.shared_options import ByOption
from onceflow.cli.target_app_options import AppPath, BrokerOption, load_connected_app
from onceflow.limits import TOPICS_CHECK_INTERVAL_S

app = typer.Typer(
    description="Pause or resume one agent while the workers keep running. Running workers apply "
    "the change within seconds, and starting workers immediately.",
    no_args_is_help=True,
    epilog="Exit codes: 0 ok, 1 failure, 2 usage or configuration error, 3 Kafka is not reachable.",
)

AgentArgument = Annotated[
    str,
    typer.Argument(
        metavar="AGENT", description="The agent's name, as shown by 'onceflow topology'."
    ),
]


@app.command()
def pause(
    app_path: AppPath, agent: AgentArgument, broker: BrokerOption = None, by: ByOption = ""
) -> None:
    """Stop delivering records to an agent until it is resumed.

    Other agents that read the same topics wait too, as do the windows that
    these topics feed. The records stay in Kafka until retention deletes them.

    A worker with --until-end waits for these records. If there are none, it
    closes the due windows as usual.

    Example: onceflow agent pause shop:app add
    """
    _change_agent(app_path, agent, broker, by, "paused")


@app.command()
def resume(
    app_path: AppPath, agent: AgentArgument, broker: BrokerOption = None, by: ByOption = ""
) -> None:
    """Resume a paused agent from where it stopped.

    Example: onceflow agent resume shop:app add
    """
    _change_agent(app_path, agent, broker, by, "resumed")


def _change_agent(
    app_path: str, agent: str, broker: str | None, by: str, state: Literal["paused", "resumed"]
) -> None:
    from onceflow.operate.agent_pause import (
        PauseAction,
        fetch_deployed_agents,
        pause_or_resume_agent,
    )

    application = load_connected_app(app_path, broker)
    deployed = fetch_deployed_agents(application)
    action = PauseAction.PAUSE if state == "paused" else PauseAction.RESUME
    name = pause_or_resume_agent(application, agent, action, by, deployed)
    print_message(
        f"{name} is {state}; running workers apply the change within "
        f"{TOPICS_CHECK_INTERVAL_S:.0f} s"
    )
    if name not in deployed.published:
        known = ", ".join(sorted(deployed.published)) or "unknown"
        print_message(
            f"warning: this affects only workers that have an agent named exactly {name}. "
            f"The agents of the latest worker are: {known}."
        )
