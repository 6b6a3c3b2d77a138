"""``onceflow agent``: pauses one agent while workers run, and lets it go on."""

from __future__ import annotations

from typing import Annotated

import typer

from onceflow.cli.option_groups import ByOption
from onceflow.cli.printing import say
from onceflow.cli.target import AppPath, BrokerOption, operated_app
from onceflow.limits import TOPICS_LOOK_S

app = typer.Typer(
    help="Pause or resume one agent while the workers keep running. Running workers apply the "
    "change within seconds, and starting workers immediately.",
    no_args_is_help=True,
    epilog="Exit codes: 0 ok, 1 failure, 2 usage or configuration error, 3 Kafka is not reachable.",
)

Name = Annotated[
    str, typer.Argument(metavar="AGENT", help="The agent's name, as shown by 'onceflow topology'.")
]


@app.command()
def pause(app_path: AppPath, agent: Name, broker: BrokerOption = None, by: ByOption = "") -> None:
    """Stop delivering records to an agent until it is resumed.

    Other agents that read the same topics wait too, as do the windows that
    these topics feed. The records stay in Kafka until retention deletes them.

    Example: onceflow agent pause shop:app add
    """
    from onceflow.operate.agent_pause import Pause, tell_workers

    name = tell_workers(operated_app(app_path, broker), agent, Pause.BEGINS, by)
    say(f"{name} is paused; running workers apply the change within {TOPICS_LOOK_S:.0f} s")


@app.command()
def resume(app_path: AppPath, agent: Name, broker: BrokerOption = None, by: ByOption = "") -> None:
    """Resume a paused agent from where it stopped.

    Example: onceflow agent resume shop:app add
    """
    from onceflow.operate.agent_pause import Pause, tell_workers

    name = tell_workers(operated_app(app_path, broker), agent, Pause.ENDS, by)
    say(f"{name} is resumed; running workers apply the change within {TOPICS_LOOK_S:.0f} s")
