"""Translates an app's Faust settings into onceflow settings.

Only settings that the user set are translated, and Faust's defaults are ignored. The user can set
them in the app's arguments, in its configuration source, in the environment, or by a later
assignment. See the guide ``faust-settings.md``.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from aiokafka.abc import AbstractTokenProvider  # pyright: ignore[reportMissingTypeStubs]
from faust.auth import GSSAPICredentials, OAuthCredentials, SASLCredentials, SSLCredentials
from faust.sensors import Monitor
from faust.types import AppT
from faust.types.enums import ProcessingGuarantee
from yarl import URL

from onceflow.decisions.commit.partition_takeover import OffsetResetPolicy
from onceflow.engine.adapter.app_argument_types import FaustAppOptions
from onceflow.engine.adapter.keyword_argument_checks import (
    has_custom_method,
    list_constructor_arguments,
    list_later_bases,
    reject_unknown_arguments,
)
from onceflow.engine.execution.channel_event import ChannelEvent
from onceflow.errors import ConfigError
from onceflow.kafka.oauth_tokens import parse_token_expiry
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.public_names import get_public_name
from onceflow.settings import KAFKA_PREFIX, SETTING_NAMES

log = EventLogger(__name__)

RECORD_TIMEOUT_S_MAX = 450.0
"""The highest allowed value of the processing timeout (``record_timeout_s``).

The Kafka transaction timeout is set to twice the processing timeout, and Kafka allows at most 900 s
by default.
"""


class SettingTranslation(NamedTuple):
    """Describes how one Faust setting is translated.

    Fields:
        name: the onceflow setting, or ``kafka.<option>`` for a librdkafka option.
        convert: the function that converts the setting's value.
    """

    name: str
    convert: Callable[[Any], object]


def _to_ms(seconds: float) -> int:
    return round(seconds * 1000)


def _format_bool_option(flag: object) -> str:
    return str(flag).lower()


TRANSLATIONS: Mapping[str, SettingTranslation] = {
    "broker_commit_interval": SettingTranslation("commit_interval_ms", _to_ms),
    "broker_commit_every": SettingTranslation("commit_records", int),
    "broker_session_timeout": SettingTranslation("session_timeout_ms", _to_ms),
    "broker_max_poll_records": SettingTranslation("run_records", int),
    "stream_processing_timeout": SettingTranslation(
        "record_timeout_s", lambda seconds: min(seconds, RECORD_TIMEOUT_S_MAX)
    ),
    "consumer_group_instance_id": SettingTranslation("worker_id", str),
    "table_standby_replicas": SettingTranslation("standby_replicas", int),
    "broker_heartbeat_interval": SettingTranslation("kafka.heartbeat.interval.ms", _to_ms),
    "broker_max_poll_interval": SettingTranslation("kafka.max.poll.interval.ms", _to_ms),
    "broker_check_crcs": SettingTranslation("kafka.check.crcs", _format_bool_option),
    "consumer_max_fetch_size": SettingTranslation("kafka.max.partition.fetch.bytes", int),
    "consumer_metadata_max_age_ms": SettingTranslation("kafka.metadata.max.age.ms", int),
    "consumer_connections_max_idle_ms": SettingTranslation("kafka.connections.max.idle.ms", int),
    "producer_metadata_max_age_ms": SettingTranslation("kafka.metadata.max.age.ms", int),
    "producer_connections_max_idle_ms": SettingTranslation("kafka.connections.max.idle.ms", int),
    "producer_compression_type": SettingTranslation("kafka.compression.type", str),
    "producer_linger": SettingTranslation("kafka.linger.ms", _to_ms),
    "producer_max_batch_size": SettingTranslation("kafka.batch.size", int),
    "producer_max_request_size": SettingTranslation("kafka.message.max.bytes", int),
}
"""The Faust settings that translate to an onceflow setting or a librdkafka option."""

USED_BY_FAUST = frozenset(
    {
        "autodiscover",
        "broker",
        "broker_client_id",
        "broker_consumer",
        "broker_credentials",
        "cache",
        "canonical_url",
        "consumer_auto_offset_reset",
        "datadir",
        "debug",
        "env_prefix",
        "id_format",
        "key_serializer",
        "logging_config",
        "loghandlers",
        "origin",
        "reply_create_topic",
        "reply_expires",
        "reply_to",
        "reply_to_prefix",
        "timezone",
        "topic_allow_declare",
        "topic_disable_leader",
        "topic_partitions",
        "topic_replication_factor",
        "value_serializer",
        "version",
        "web",
        "web_application_options",
        "web_bind",
        "web_cors_options",
        "web_enabled",
        "web_graph_enabled",
        "web_host",
        "web_in_thread",
        "web_port",
        "web_router_enabled",
        "web_ssl_context",
        "web_tables_enabled",
        "web_transport",
        "worker_redirect_stdouts",
        "worker_redirect_stdouts_level",
        "HttpClient",
        "LeaderAssignor",
        "Schema",
        "Worker",
    }
)
"""The Faust settings that keep their meaning in onceflow, and need no translation.

They are read directly from ``app.conf``.
"""

IGNORED_SETTINGS: Mapping[str, str] = {
    "broker_api_version": "librdkafka negotiates API versions with the brokers",
    "consumer_api_version": "librdkafka negotiates API versions with the brokers",
    "producer_api_version": "librdkafka negotiates API versions with the brokers",
    "broker_commit_livelock_soft_timeout": "onceflow's own timeouts abort a stuck transaction",
    "broker_rebalance_timeout": "revoke_timeout_s and max.poll.interval.ms limit a rebalance",
    "broker_request_timeout": "each kind of request has its own timeout",
    "producer_acks": "acks is always 'all', so that acknowledged records survive the loss of a "
    "broker",
    "producer_request_timeout": "the transaction timeout limits the delivery of a record",
    "producer_threaded": "librdkafka always sends from its own threads",
    "recovery_consistency_check": "state stores are always validated, and rebuilt if necessary",
    "store": "state is always stored in RocksDB, and is never ahead of what Kafka has committed",
    "stream_ack_cancelled_tasks": "a record counts as processed only when the agent asks for the "
    "next one",
    "stream_ack_exceptions": "on_error decides what happens to a record on which an agent raises",
    "stream_buffer_maxsize": "in_flight_records and in_flight_bytes limit prefetching",
    "stream_publish_on_commit": "sends are always committed together with the input offsets",
    "stream_recovery_delay": "processing starts as soon as the state is restored",
    "stream_wait_empty": "a worker always drains and commits the records in flight, within a "
    "timeout",
    "table_cleanup_interval": "windows expire by event time, a limited number per commit",
    "table_key_index_size": "keys are read from the state store",
    "tabledir": "state stores are always below datadir; Faust's own stores are left untouched",
    "store_check_exists": "state is never stored in Aerospike",
    "aerospike_retries_on_exception": "state is never stored in Aerospike",
    "aerospike_sleep_seconds_between_retries_on_exception": "state is never stored in Aerospike",
    "crash_app_on_aerospike_exception": "state is never stored in Aerospike",
    "agent_supervisor": "on_error decides what happens when an agent of a topic raises",
    "blocking_timeout": "only 'faust worker' starts the blocking detector",
    "cython_optimizations": "Faust's extensions do not handle the records of topics",
    "processing_guarantee": "processing is always exactly-once",
    "web_metrics_enabled": "Faust's view lacks records, tables and commits; use the status page",
    "web_stats_enabled": "Faust's view lacks records, tables and commits; use the status page",
    "ConsumerScheduler": "order= of an agent decides the order of its inputs",
    "Event": "the records of topics are always instances of onceflow.RecordEvent",
    "PartitionAssignor": "Kafka's range assignor keeps co-partitioned topics together",
    "Router": "onceflow's own router finds the worker that owns a key",
    "Serializers": "onceflow encodes most JSON values without it; use a codec or a Schema",
}
"""The Faust settings that onceflow ignores fully or partly, as ``{name: reason}``."""

_REPLACED_SETTINGS = (
    "Router",
    "processing_guarantee",
    "producer_threaded",
    "store",
    "stream_publish_on_commit",
)
"""The ignored settings that the engine overwrites, besides `CLASS_SETTINGS`."""

_READ_ONCE = (
    *TRANSLATIONS,
    "broker_client_id",
    "broker_consumer",
    "broker_credentials",
    "producer_linger_ms",
    "ssl_context",
)
"""The settings that are read when the engine is created, typically at the first agent."""


@dataclass
class _SettingHistory:
    """What an app's settings no longer show.

    Attributes:
        replaced: The settings that the user had set before the engine overwrote them.
        read: The values of the settings in `_READ_ONCE` when the engine was created.
    """

    replaced: frozenset[str]
    read: dict[str, object] = field(default_factory=dict[str, object])


_histories: WeakKeyDictionary[Any, _SettingHistory] = WeakKeyDictionary()

STORE = "rocksdb://"
"""The state store URL that Faust shows in its startup banner."""

CLASS_SETTINGS = (
    "Agent",
    "Stream",
    "Table",
    "SetTable",
    "GlobalTable",
    "SetGlobalTable",
    "TableManager",
    "Topic",
)
"""The Faust settings that select a class, and that onceflow sets to its own classes."""
_OLD_NAMES = {
    "broker_client_id": "client_id",
    "producer_linger": "producer_linger_ms",
    "broker_commit_interval": "commit_interval",
    "reply_create_topic": "create_reply_topic",
    "table_standby_replicas": "num_standby_replicas",
    "topic_partitions": "default_partitions",
    "topic_replication_factor": "replication_factor",
}
"""Maps Faust settings to their deprecated names, which Faust still accepts."""


def check_app_arguments(app: Any, names: Iterable[str]) -> None:
    """Reject the unknown arguments of `onceflow.App`, which Faust would silently ignore."""
    if (of_faust := _find_faust_arguments(app, list_later_bases(app))) is not None:
        reject_unknown_arguments("onceflow.App", names, {*of_faust, *SETTING_NAMES, "lifespan"})


def _find_faust_arguments(app: Any, bases: Sequence[type]) -> set[str] | None:
    """Return the arguments that the app's Faust settings and the classes ``bases`` take.

    Return None if the program's own code receives the arguments, and may use any of them.
    """
    if has_custom_method(bases, "__init__") or has_custom_method(app.Settings.__mro__, "on_init"):
        return None
    return {
        *FaustAppOptions.__annotations__,
        *app.Settings.SETTINGS,
        *list_constructor_arguments(bases),
    }


def is_setting_explicit(app: AppT, name: str, conf: Any = None) -> bool:
    """Return whether the user set the Faust setting ``name``.

    While the app is still being configured, pass the app's settings object as ``conf``.
    """
    faust_app = app
    settings = faust_app.conf if conf is None else conf
    param = settings.SETTINGS[name]
    for source in (_get_app_arguments(faust_app), _load_config_source(faust_app)):
        if source.get(name) is not None or source.get(_OLD_NAMES.get(name, name)) is not None:
            return True
    if param.env_name is not None and settings.getenv(param.env_name) is not None:
        return True
    return param.default is not None and settings.__dict__.get(param.storage_name) not in (
        None,
        URL(STORE),
        param.default,
        param.to_python(settings, param.default),
    )


def resolve_replication_factor(app: AppT, wanted: int | None = None) -> int:
    """Return the replication factor for a new topic. -1 means the brokers' default.

    ``wanted`` is the factor that is declared for the topic, if any.
    """
    if is_setting_explicit(app, "topic_replication_factor"):
        return wanted or int(app.conf.topic_replication_factor)
    if wanted is None or wanted == app.conf.topic_replication_factor:
        # Faust's default factor is 1, with which the loss of one broker would lose state.
        return -1
    return wanted


def _get_app_arguments(app: Any) -> Mapping[str, Any]:
    return app._default_options[1]  # noqa: SLF001 - Faust's own record of the arguments


def _load_config_source(app: Any) -> Mapping[str, Any]:
    source = app._config_source  # noqa: SLF001
    return app._load_settings_from_source(source, silent=True) if source else {}  # noqa: SLF001


def translate_faust_settings(app: AppT) -> dict[str, object]:
    """Translate the Faust settings that the user set into arguments for `Settings.load`."""
    conf = app.conf
    arguments: dict[str, object] = dict(translate_credentials(conf))
    for name, translation in TRANSLATIONS.items():
        if is_setting_explicit(app, name):
            arguments[translation.name] = translation.convert(getattr(conf, name))
    policies = [policy.value for policy in OffsetResetPolicy]
    if conf.consumer_auto_offset_reset not in (None, *policies):
        raise ConfigError(
            f"Unknown consumer_auto_offset_reset={conf.consumer_auto_offset_reset!r}. No records "
            f"were processed. Use one of {', '.join(policies)}. The setting applies only to "
            "partitions without a committed offset; if Kafka has lost a committed offset, the "
            "worker always stops."
        )
    if is_setting_explicit(app, "producer_partitioner"):
        raise ConfigError(
            "producer_partitioner is not supported: a key could be sent to a different partition "
            "than the one that holds its state, and tables would then have two separate entries "
            "for it. No records were processed. Remove the setting, or pass the partition with "
            "each send: topic.send(..., partition=n)."
        )
    return arguments


def format_setting_origins(app: AppT, message: str) -> str:
    """Return a hint that names the Faust settings behind the error ``message``.

    Some onceflow settings get their values from the app's Faust settings. An error about such a
    setting would then name an option that the user never set. The hint says which Faust setting
    the value came from. Return "" if ``message`` mentions no such setting.
    """
    found = [
        f"{becomes.name} comes from the app's Faust setting {name}."
        for name, becomes in TRANSLATIONS.items()
        if becomes.name in message and is_setting_explicit(app, name)
    ]
    return "\n" + " ".join(found) if found else ""


def record_replaced_settings(app: AppT, conf: Any) -> None:
    """Remember the user's settings that the engine is about to overwrite."""
    if app not in _histories:
        names = {*_REPLACED_SETTINGS, *CLASS_SETTINGS}
        if _get_stored_value(conf, "processing_guarantee") is ProcessingGuarantee.EXACTLY_ONCE:
            names.remove("processing_guarantee")
        explicit = frozenset(name for name in names if is_setting_explicit(app, name, conf))
        _histories[app] = _SettingHistory(explicit)


def record_read_settings(app: AppT) -> None:
    """Remember the settings with which the engine is created, to report later assignments."""
    _get_history(app).read = {name: _get_stored_value(app.conf, name) for name in _READ_ONCE}


def _get_history(app: AppT) -> _SettingHistory:
    return _histories.setdefault(app, _SettingHistory(frozenset()))


def _get_stored_value(conf: Any, name: str) -> Any:
    """Return a setting without Faust's warnings, and without the value of a fallback setting."""
    return getattr(conf, conf.SETTINGS[name].storage_name)


def _is_changed_by_user(app: AppT, name: str) -> bool:
    """Return whether the current value of an ignored setting is the user's."""
    value = _get_stored_value(app.conf, name)
    if app.conf.SETTINGS[name].default is None:
        return bool(value)
    if name == "processing_guarantee":
        return value not in (None, ProcessingGuarantee.EXACTLY_ONCE)
    if name == "Event":
        return value not in (None, ChannelEvent)
    # A router that is assigned after the engine's does take effect.
    return name != "Router" and is_setting_explicit(app, name)


def _iter_ignored_assignments(app: AppT) -> Iterator[tuple[str, str]]:
    """Yield the settings that are ignored because of how or when they were set, with the reason."""
    conf, history = app.conf, _get_history(app)
    for name in sorted(history.replaced):
        yield name, IGNORED_SETTINGS.get(name, "exactly-once processing needs onceflow's own class")
    # Applying these now could stop a program that runs, as one instance id for all workers would.
    for name in (*TRANSLATIONS, "producer_partitioner"):
        has_no_default = conf.SETTINGS[name].default is None
        if has_no_default and _get_stored_value(conf, name) and not is_setting_explicit(app, name):
            advice = (
                "it as an argument of the app" if name in TRANSLATIONS else "partition= to send()"
            )
            yield name, f"it is not read from app.conf; pass {advice}"
    for name, value in history.read.items():
        if _get_stored_value(conf, name) != value:
            yield name, "it was assigned after onceflow had read it; pass it to the app"


def _iter_ignored_values(app: AppT) -> Iterator[tuple[str, str]]:
    """Yield the settings that are ignored because of their own or another setting's value."""
    conf = app.conf
    explicit = [name for name in TRANSLATIONS if is_setting_explicit(app, name)]
    winners = {TRANSLATIONS[name].name: name for name in explicit}
    for name in explicit:
        winner = winners[TRANSLATIONS[name].name]
        if getattr(conf, name) != getattr(conf, winner):
            yield name, f"{winner} applies to all Kafka clients"
    if (conf.stream_processing_timeout or 0) > RECORD_TIMEOUT_S_MAX:
        yield "stream_processing_timeout", f"it is limited to {RECORD_TIMEOUT_S_MAX:.0f} s"
    if conf.broker_credentials is not None and conf.ssl_context is not None:
        yield "ssl_context", "only the SSL context of broker_credentials is used"
    if getattr(conf.broker_credentials, "kerberos_domain_name", None):
        yield "kerberos_domain_name", "librdkafka uses the host name of each broker"
    if _get_stored_value(conf, "url") not in (None, *conf.broker):
        yield "url", "broker takes precedence, and onceflow.App always sets it"
    if _get_stored_value(conf, "broker_producer") not in (None, conf.broker_consumer):
        yield "broker_producer", "records are written through the brokers that they are read from"


def _iter_unknown_arguments(app: Any) -> Iterator[tuple[str, str]]:
    """Yield the arguments of a `faust.App` that Faust ignores. `onceflow.App` rejects those."""
    known = _find_faust_arguments(app, ())
    for name in _get_app_arguments(app):
        if known is None or name in known:
            continue
        if name in SETTING_NAMES or name.startswith(KAFKA_PREFIX):
            yield name, "faust.App does not take onceflow's settings; use onceflow.App"
        else:
            yield name, "neither Faust nor onceflow has such a setting"


def find_ignored_settings(app: AppT) -> dict[str, str]:
    """Return the app's Faust settings and sensors that onceflow ignores fully or partly.

    The result maps each name to an explanation.
    """
    found = {name: why for name, why in IGNORED_SETTINGS.items() if _is_changed_by_user(app, name)}
    found.update(_iter_ignored_assignments(app))
    found.update(_iter_ignored_values(app))
    found.update(_iter_unknown_arguments(app))
    sensors = {app.monitor, *app.sensors}
    for name in sorted(
        {get_public_name(type(each)) for each in sensors if type(each) is not Monitor}
    ):
        found[name] = (
            "this sensor receives events only for rebalances, web requests and agents that read "
            "single records, not for tables or commits; for those, use the metrics at /metrics on "
            "the status page's port (ONCEFLOW_HTTP)"
        )
    return found


def log_ignored_settings(app: AppT) -> None:
    """Log the app's Faust settings and sensors that onceflow ignores fully or partly."""
    for name, why in find_ignored_settings(app).items():
        log.info(LogEvent.SETTING_WITHOUT_EFFECT, setting=name, reason=why)


def check_no_class_overrides(app: AppT) -> None:
    """Raise `ConfigError` if the app overrides a Faust class that the engine replaces."""
    explicit = {**_get_app_arguments(app), **_load_config_source(app)}
    named = [
        f"{name}={explicit[name]}" for name in CLASS_SETTINGS if explicit.get(name) is not None
    ]
    if named:
        raise ConfigError(
            f"The app sets {', '.join(named)}, but exactly-once processing depends on onceflow's "
            "own classes. No records were processed. Remove the setting; you can assign subclasses "
            "of the classes in onceflow.engine after the app is configured. If a library's App "
            "class sets it, as faust_avro does, use faust.App instead and declare topics with "
            'value_serializer="avro". '
            "See 'onceflow docs faust-settings'."
        )


def has_custom_worker_class(app: AppT) -> bool:
    return {**_get_app_arguments(app), **_load_config_source(app)}.get("Worker") is not None


def translate_credentials(conf: Any) -> dict[str, object]:
    """Return librdkafka's options for the app's ``broker_credentials`` or ``ssl_context``."""
    credentials, context = conf.broker_credentials, conf.ssl_context
    if credentials is None:
        return (
            {}
            if context is None
            else {"kafka.security.protocol": "SSL", **_translate_ssl_context(context)}
        )
    options: dict[str, object] = {}
    # Faust's SASL classes default to plaintext. Without a protocol, `ClientConfig` chooses TLS.
    if "protocol" in vars(credentials) or credentials.protocol.value != "SASL_PLAINTEXT":
        options["kafka.security.protocol"] = credentials.protocol.value
    if isinstance(credentials, SSLCredentials):
        return {**options, **_translate_ssl_context(credentials.context)}
    options["kafka.sasl.mechanism"] = credentials.mechanism.value
    if isinstance(credentials, OAuthCredentials):
        options["kafka.oauth_cb"] = partial(_fetch_oauth_token, credentials.oauth_cb)
    elif isinstance(credentials, GSSAPICredentials):
        options["kafka.sasl.kerberos.service.name"] = credentials.kerberos_service_name
    elif isinstance(credentials, SASLCredentials):
        options["kafka.sasl.username"] = credentials.username
        options["kafka.sasl.password"] = credentials.password
    return {**options, **_translate_ssl_context(credentials.ssl_context)}


def _translate_ssl_context(context: ssl.SSLContext | None) -> dict[str, object]:
    """Translate an SSL context's CA certificates and verification flags for librdkafka.

    A client certificate cannot be read from an SSL context. The user has to set it with
    ``kafka.ssl.certificate.location`` and ``kafka.ssl.key.location``.
    """
    if context is None:
        return {}
    options: dict[str, object] = {}
    authorities = context.get_ca_certs(binary_form=True)
    if authorities:
        options["kafka.ssl.ca.pem"] = "".join(map(ssl.DER_cert_to_PEM_cert, authorities))
    if context.verify_mode is ssl.CERT_NONE:
        options["kafka.enable.ssl.certificate.verification"] = "false"
    if not context.check_hostname:
        options["kafka.ssl.endpoint.identification.algorithm"] = "none"
    return options


async def _fetch_oauth_token(
    provider: Any, _config: str | None
) -> tuple[str, float, str, dict[str, str]]:
    """Fetch an OAuth token from an aiokafka token provider.

    Return the tuple that confluent-kafka expects from its ``oauth_cb`` callback.
    """
    token = await provider.token()
    extensions = provider.extensions() if isinstance(provider, AbstractTokenProvider) else None
    return token, parse_token_expiry(token), "", dict(extensions or {})


def set_without_warning(conf: Any, name: str, value: object) -> None:
    """Change a Faust setting without Faust's warning that the old value was already read."""
    setting = conf.SETTINGS[name]
    setting.on_set(conf, setting.to_python(conf, value))
