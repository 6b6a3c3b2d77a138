"""Enables the engine for Faust apps whose broker is ``onceflow://``, and for no others.

The broker may be an argument, come from a handler of ``on_configured``, or be assigned to
``app.conf`` before any part of the app exists.
"""

from __future__ import annotations

import inspect
from functools import partial
from importlib.metadata import version
from typing import Any
from weakref import WeakKeyDictionary

from faust.app import base as faust_app
from faust.fixups.base import Fixup as FaustFixup
from faust.types import AppT
from faust.types.enums import ProcessingGuarantee
from faust.web.drivers import DRIVERS
from yarl import URL

from onceflow.errors import ConfigError
from onceflow.ids import SCHEME

FAUST_FIRST, FAUST_END = (0, 15, 3), (0, 16)
"""Tested versions; Faust's internals change between minor releases."""


_apps: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()
"""Apps by settings object, because Faust's ``on_set`` gets only the latter."""


class Fixup(FaustFixup):
    """Loaded by Faust for every app; changes only those with an ``onceflow://`` broker."""

    def __init__(self, app: AppT) -> None:
        super().__init__(app)
        signal = app.on_configured
        tell_handlers = signal.send

        def send(conf: Any, *args: Any, **options: Any) -> None:
            # Handlers run in any order and may set the broker, so the engine comes after them.
            tell_handlers(conf, *args, **options)
            if _is_ours(conf):
                install(app, conf)
            _apps[conf] = app
            _watch(conf)

        signal.send = send

    def enabled(self) -> bool:
        """Return True, because the broker is known only after the configuration."""
        return True


def _is_ours(conf: Any) -> bool:
    """Return whether the broker is ``onceflow://``, without marking the setting as read."""
    brokers = conf._broker  # noqa: SLF001 - see above
    return bool(brokers) and brokers[0].scheme == SCHEME


def _watch(conf: Any) -> None:
    """Handle later assignments of the broker, for all settings objects of the process."""
    setting = conf.SETTINGS["broker"]
    if "on_set" in vars(setting):
        return
    store = setting.on_set

    def on_set(conf: Any, value: Any) -> None:
        app, before = _apps.get(conf), conf._broker  # noqa: SLF001 - see _is_ours
        store(conf, value if app is None else _as_given(app, value))
        if app is not None and conf._broker != before:  # noqa: SLF001
            _assigned(app, conf)

    setting.on_set = on_set


def _as_given(app: Any, urls: Any) -> Any:
    """Return the URLs as `onceflow.App` converts them; other apps keep theirs."""
    from onceflow.engine.adapter.app import App, broker_of  # noqa: PLC0415 - only apps of ours load it

    return [URL(each) for each in broker_of(urls)] if isinstance(app, App) else urls


def _assigned(app: Any, conf: Any) -> None:
    """Enable the engine if ``onceflow://`` was assigned after the configuration."""
    from onceflow.engine.adapter.faust_settings import PARTS  # noqa: PLC0415 - only apps of ours load it
    from onceflow.engine.adapter.topic import Topic  # noqa: PLC0415

    was_ours = conf._Topic is Topic  # noqa: SLF001 - see _is_ours
    if not was_ours and not _is_ours(conf):
        return
    # Reading app.transport would create it. Faust records which settings were read.
    has_parts = app._transport is not None or (not was_ours and conf._accessed & set(PARTS))  # noqa: SLF001
    if has_parts or not _is_ours(conf):
        raise ConfigError(
            f"The broker of the app {conf.id} was changed to {conf._broker[0]} after parts of the "  # noqa: SLF001
            "app had been created for a different kind of broker. No records were processed. Set "
            "the broker before you declare the first topic, table or agent, or pass broker= to the "
            "app."
        )
    install(app, conf)


def install(app: AppT, conf: Any) -> None:
    """Replace Faust's classes by those of the engine."""
    from onceflow.engine.adapter.agent import Agent  # noqa: PLC0415 - only apps of ours load the engine
    from onceflow.engine.adapter.channel import Channel  # noqa: PLC0415
    from onceflow.engine.adapter.consumer import TableManager  # noqa: PLC0415
    from onceflow.engine.adapter.faust_settings import (  # noqa: PLC0415
        STORE,
        check_classes,
        has_worker_class,
        is_explicit,
    )
    from onceflow.engine.adapter.router import Router  # noqa: PLC0415
    from onceflow.engine.adapter.sensor_hooks import GuardedSensors  # noqa: PLC0415
    from onceflow.engine.adapter.stream import Stream  # noqa: PLC0415
    from onceflow.engine.adapter.topic import Topic  # noqa: PLC0415
    from onceflow.engine.adapter.worker import Worker  # noqa: PLC0415
    from onceflow.engine.execution.channel_event import CarriedEvent  # noqa: PLC0415
    from onceflow.engine.serde.json_codec import install_json_codec  # noqa: PLC0415
    from onceflow.engine.serde.schema_codec import install_schema_formats  # noqa: PLC0415
    from onceflow.engine.tables.global_table import GlobalTable  # noqa: PLC0415
    from onceflow.engine.tables.set_table import SetGlobalTable, SetTable  # noqa: PLC0415
    from onceflow.engine.tables.table import Table  # noqa: PLC0415

    # Faust looks up its own module at the first agent; without this entry Python would search the
    # files of all modules.
    inspect.modulesbyfile[faust_app.__file__] = faust_app.__name__
    check_classes(app)
    check_faust(version("faust-streaming"))
    install_json_codec()
    install_schema_formats()
    consumed, produced = conf._broker_consumer, conf._broker_producer  # noqa: SLF001 - see _is_ours
    if any(url.scheme != SCHEME for url in (*(consumed or ()), *(produced or ()))):
        raise ConfigError(
            f"The app consumes from {consumed or conf.broker} and produces to "
            f"{produced or conf.broker}, but a transaction cannot span two kinds of brokers. No "
            "records were processed. Use a single onceflow:// URL as the broker."
        )
    conf.Agent, conf.Stream, conf.Topic = Agent, Stream, Topic
    # Faust has no settings for these two classes.
    app.sensors = GuardedSensors(app)
    if type(app).channel is faust_app.App.channel:
        app.channel = partial(Channel, app)
    if not is_explicit(app, "Event", conf):
        conf.Event = CarriedEvent
    conf.Table, conf.GlobalTable = Table, GlobalTable
    conf.SetTable, conf.SetGlobalTable = SetTable, SetGlobalTable
    conf.TableManager, conf.Router = TableManager, Router
    conf.processing_guarantee = ProcessingGuarantee.EXACTLY_ONCE
    conf.stream_publish_on_commit = False
    conf.producer_threaded = False
    if not is_explicit(app, "broker_client_id", conf):
        conf.broker_client_id = f"onceflow-{version('onceflow')}"
    conf.store = STORE
    if not has_worker_class(app):
        conf.Worker = Worker
    if not is_explicit(app, "web", conf):
        DRIVERS.aliases[SCHEME] = "onceflow.engine.adapter.web:Web"
        conf.web = f"{SCHEME}://"


def check_faust(installed: str) -> None:
    numbers = tuple(int(part) for part in installed.split(".")[:3] if part.isdigit())
    if not FAUST_FIRST <= numbers < FAUST_END:
        raise ConfigError(
            f"faust-streaming {installed} is installed, but onceflow requires >=0.15.3,<0.16. It "
            "replaces parts of Faust that change between minor releases, so another version could "
            "lose or duplicate records. No records were processed. Run: pip install "
            "'faust-streaming>=0.15.3,<0.16'"
        )
