"""Installs onceflow's engine in every Faust app whose broker URL is ``onceflow://``.

Other Faust apps are left unchanged. The broker URL can be set in three ways: as an argument of the
app, in an ``on_configured`` handler, or by assigning to ``app.conf``. The assignment must come
before any topic, table or agent is declared.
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
"""The bounds of the supported Faust versions: ``FAUST_FIRST <= version < FAUST_END``.

Only this range is tested, and Faust's internals change between minor releases.
"""


_apps: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()
"""Maps each Faust settings object to its app.

The map is needed because Faust's ``on_set`` hook receives only the settings object.
"""


class Fixup(FaustFixup):
    """The Faust plugin that installs the engine in apps with an ``onceflow://`` broker."""

    def __init__(self, app: AppT) -> None:
        super().__init__(app)
        signal = app.on_configured
        notify_handlers = signal.send

        def notify_and_install_engine(conf: Any, *args: Any, **options: Any) -> None:
            # Handlers run in any order and may set the broker, so the engine comes after them.
            notify_handlers(conf, *args, **options)
            if _has_onceflow_broker(conf):
                install_engine(app, conf)
            _apps[conf] = app
            _watch_broker_setting(conf)

        signal.send = notify_and_install_engine

    def enabled(self) -> bool:
        """Return True, so that Faust enables this fixup for every app.

        The app's broker URL is not known yet when Faust calls this method. The fixup checks the
        URL later, and installs the engine only for ``onceflow://``.
        """
        return True


def _has_onceflow_broker(conf: Any) -> bool:
    """Return whether the broker URL in Faust's settings starts with ``onceflow://``.

    Faust warns if a setting is changed after it was read. This check does not count as a read.
    """
    brokers = conf._broker  # noqa: SLF001 - see above
    return bool(brokers) and brokers[0].scheme == SCHEME


def _watch_broker_setting(conf: Any) -> None:
    """Install a hook that runs when ``broker`` is assigned after an app was configured.

    The hook installs the engine if the new broker URL starts with ``onceflow://``. One hook
    covers all apps in the process, so further calls do nothing.
    """
    setting = conf.SETTINGS["broker"]
    if "on_set" in vars(setting):
        return
    store = setting.on_set

    def on_set(conf: Any, value: Any) -> None:
        app, before = _apps.get(conf), conf._broker  # noqa: SLF001 - see _is_ours
        store(conf, value if app is None else _normalize_broker_urls(app, value))
        if app is not None and conf._broker != before:  # noqa: SLF001
            _on_broker_assigned(app, conf)

    setting.on_set = on_set


def _normalize_broker_urls(app: Any, urls: Any) -> Any:
    """Normalize the broker URLs of an `onceflow.App`. Other apps' URLs stay unchanged."""
    from onceflow.engine.adapter.app import App, normalize_broker_url  # noqa: PLC0415 - only apps of ours load it

    return [URL(each) for each in normalize_broker_url(urls)] if isinstance(app, App) else urls


def _on_broker_assigned(app: Any, conf: Any) -> None:
    """Handle a change of the ``broker`` setting after the app was configured.

    If the new broker is an ``onceflow://`` URL, install the engine. A change between two other
    kinds of broker is ignored.

    Raises:
        ConfigError: parts of the app were already created for the previous broker, or the change
            is from ``onceflow://`` to another kind of broker.
    """
    from onceflow.engine.adapter.faust_settings import CLASS_SETTINGS  # noqa: PLC0415 - only apps of ours load it
    from onceflow.engine.adapter.topic import Topic  # noqa: PLC0415

    was_ours = conf._Topic is Topic  # noqa: SLF001 - see _is_ours
    if not was_ours and not _has_onceflow_broker(conf):
        return
    # Reading app.transport would create it. Faust records which settings were read.
    has_parts = app._transport is not None or (  # noqa: SLF001
        not was_ours and conf._accessed & set(CLASS_SETTINGS)  # noqa: SLF001
    )
    if has_parts or not _has_onceflow_broker(conf):
        raise ConfigError(
            f"The broker of the app {conf.id} was changed to {conf._broker[0]} after the app "  # noqa: SLF001
            "had been set up for the previous broker. No records were processed. Set "
            "the broker before you declare the first topic, table or agent, or pass broker= to the "
            "app."
        )
    install_engine(app, conf)


def install_engine(app: AppT, conf: Any) -> None:
    """Replace the app's Faust classes with the engine's versions."""
    from onceflow.engine.adapter.agent import Agent  # noqa: PLC0415 - only apps of ours load the engine
    from onceflow.engine.adapter.channel import Channel  # noqa: PLC0415
    from onceflow.engine.adapter.consumer import TableManager  # noqa: PLC0415
    from onceflow.engine.adapter.faust_settings import (  # noqa: PLC0415
        STORE,
        check_no_class_overrides,
        has_custom_worker_class,
        is_setting_explicit,
        record_replaced_settings,
    )
    from onceflow.engine.adapter.sensor_hooks import GuardedSensors  # noqa: PLC0415
    from onceflow.engine.adapter.stream import Stream  # noqa: PLC0415
    from onceflow.engine.adapter.topic import Topic  # noqa: PLC0415
    from onceflow.engine.adapter.view_router import Router  # noqa: PLC0415
    from onceflow.engine.adapter.web_server import apply_web_defaults  # noqa: PLC0415
    from onceflow.engine.adapter.worker import Worker  # noqa: PLC0415
    from onceflow.engine.execution.channel_event import ChannelEvent  # noqa: PLC0415
    from onceflow.engine.serde.schema_codec import install_schema_formats  # noqa: PLC0415
    from onceflow.engine.tables.global_table import GlobalTable  # noqa: PLC0415
    from onceflow.engine.tables.set_table import SetGlobalTable, SetTable  # noqa: PLC0415
    from onceflow.engine.tables.table import Table  # noqa: PLC0415
    from onceflow.serialization.topics.json_codec import install_json_codec  # noqa: PLC0415

    # Faust looks up its own module at the first agent; without this entry Python would search the
    # files of all modules.
    inspect.modulesbyfile[faust_app.__file__] = faust_app.__name__
    check_no_class_overrides(app)
    check_faust_version(version("faust-streaming"))
    install_json_codec()
    install_schema_formats()
    consumed, produced = conf._broker_consumer, conf._broker_producer  # noqa: SLF001 - see _is_ours
    if any(url.scheme != SCHEME for url in (*(consumed or ()), *(produced or ()))):
        raise ConfigError(
            f"The app consumes from {consumed or conf.broker} and produces to "
            f"{produced or conf.broker}, but a transaction cannot span two kinds of brokers. No "
            "records were processed. Use a single onceflow:// URL as the broker. To write to "
            "another cluster, use onceflow.sinks.Kafka. See 'onceflow docs sinks-kafka'."
        )
    record_replaced_settings(app, conf)
    conf.Agent, conf.Stream, conf.Topic = Agent, Stream, Topic
    # Faust has no settings for these two classes.
    app.sensors = GuardedSensors(app)
    if type(app).channel is faust_app.App.channel:
        app.channel = partial(Channel, app)
    if not is_setting_explicit(app, "Event", conf):
        conf.Event = ChannelEvent
    conf.Table, conf.GlobalTable = Table, GlobalTable
    conf.SetTable, conf.SetGlobalTable = SetTable, SetGlobalTable
    conf.TableManager, conf.Router = TableManager, Router
    conf.processing_guarantee = ProcessingGuarantee.EXACTLY_ONCE
    conf.stream_publish_on_commit = False
    conf.producer_threaded = False
    if not is_setting_explicit(app, "broker_client_id", conf):
        conf.broker_client_id = f"onceflow-{version('onceflow')}"
    conf.store = STORE
    if not has_custom_worker_class(app):
        conf.Worker = Worker
    apply_web_defaults(app, conf)
    if not is_setting_explicit(app, "web", conf):
        DRIVERS.aliases[SCHEME] = "onceflow.engine.adapter.web_server:Web"
        conf.web = f"{SCHEME}://"


def check_faust_version(installed: str) -> None:
    numbers = tuple(int(part) for part in installed.split(".")[:3] if part.isdigit())
    if not FAUST_FIRST <= numbers < FAUST_END:
        raise ConfigError(
            f"faust-streaming {installed} is installed, but onceflow requires >=0.15.3,<0.16. It "
            "replaces parts of Faust that change between minor releases, so another version could "
            "lose or duplicate records. No records were processed. Run: pip install "
            "'faust-streaming>=0.15.3,<0.16'"
        )
