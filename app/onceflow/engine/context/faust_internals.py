"""Typed access to the private attributes of Faust and of its ``mode`` library."""

# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001

from __future__ import annotations

from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, MutableSequence

    from faust import App, Table
    from faust.types import AppT, ModelT
    from mode import Worker


def model_fields(model: type[ModelT]) -> Mapping[str, type]:
    """Return the annotation of each field of a Faust model, by field name."""
    return model._options.fields or {}


def app_tasks(app: AppT) -> MutableSequence[Callable[[], Awaitable[object]]]:
    """Return the app's internal list of ``task``, ``timer`` and ``crontab`` functions.

    The list is not a copy, so changes to it affect the app.
    """
    return cast("App", app)._app_tasks


def mark_app_crashed(app: AppT, error: BaseException) -> None:
    """Mark the app and its child services as crashed.

    Unlike a normal crash, this logs nothing, and does not crash the app's parent service.
    """
    app._crash(error)


def get_table_current_time_s(table: Table) -> float:
    """Return the time that a table uses for ``now()``, in seconds since the Unix epoch."""
    return table._relative_now()


def is_event_loop_run_by_worker(worker: Worker) -> bool:
    """Return whether a ``mode.Worker`` runs the event loop itself, as in ``faust worker``."""
    return worker._starting_fut is not None
