"""``reference/settings.md``, from `onceflow.settings.Settings`."""

from __future__ import annotations

from enum import Enum
from typing import Literal, get_args, get_origin

from pydantic import ByteSize

from onceflow.settings import ENVIRONMENT_PREFIX, Settings
from reference.markdown import page, paragraphs, table, with_code
from reference.source import attribute_docs

GROUPS = {
    "Commits": "commit_interval_ms commit_interval_max_ms commit_early_ms gather_ms "
    "commit_records "
    "commit_bytes",
    "Error handling and timeouts": "on_error on_retries_exhausted retries_max retry_backoff_ms "
    "record_timeout_s",
    "Workers and the consumer group": "processes worker_id on_stop session_timeout_ms "
    "revoke_timeout_s drain_timeout_s group_protocol accept_added_partitions log_format",
    "Standby replicas": "standby_replicas failure_domain warm_up_timeout_s state_cleanup_delay_s",
    "Diagnostics": "strict ignore_diagnostics",
    "Event time": "order idle_after_ms clock_ahead_ms",
    "Memory and backpressure": "memory_budget_bytes state_memory_bytes in_flight_records "
    "in_flight_bytes run_records",
    "HTTP server": "http http_tls_cert http_tls_key http_token http_token_file http_exposure "
    "http_state_token_file http_tls_ca http_advertised",
    "Upgrades and state history": (
        "upgrade_from rebuild after renamed shadow_calls state_history verify_state_history "
        "compatibility idempotency_keys"
    ),
    "Schema Registry": "schema_registry schema_registry_token schema_registry_tls schema_subjects "
    "schema_registration",
    "Sinks": "outbox_retention",
    "Coordinator cluster": "coordinator coordinator_cluster coordinator_tls coordinator_token_file",
    "Kafka clients": "kafka topic_ids",
    "Fault injection": "crash_point",
}
"""The settings of each section. A new setting has to be added here."""

TYPES = {bool: "boolean", int: "integer", float: "number", ByteSize: "size in bytes"}
LIMITS = {"ge": "at least", "gt": "greater than", "le": "at most"}

INTRODUCTION = """
# Settings

This page lists every configuration setting of onceflow with its environment variable, type and
default. [Configuration and tuning](../settings.md) explains which settings to change for latency,
throughput or memory.

A setting takes its value from the first of these sources that has one:

1. An argument of the application: `onceflow.App("shop", commit_interval_ms=50)`.
2. The query string of the broker URL: `onceflow://localhost:9092?commit_interval_ms=50`.
3. A [Faust setting](../faust-settings.md) that the application sets and that corresponds to it.
4. The environment: `ONCEFLOW_COMMIT_INTERVAL_MS=50`.
5. The file `onceflow.toml` in the working directory, or the file that `ONCEFLOW_FILE` specifies.
6. The default.

Sizes in bytes accept a unit, as in `256MiB` or `256Mi`. `onceflow config shop:app --explain`
shows the effective value of each setting and its source. An unknown name is an error in arguments,
in the broker URL, in the file, and among the `ONCEFLOW_` variables.
"""

OTHER_VARIABLES = """
## Other environment variables

These variables are not settings, so they cannot be given as arguments or in `onceflow.toml`.

| Variable | Meaning |
| --- | --- |
| `ONCEFLOW_BROKER` | Kafka bootstrap servers for workers and commands, as `host:port,host:port`. \
They replace the addresses in the application's broker URL, unless Faust's `BROKER_URL` is set. |
| `ONCEFLOW_FILE` | Path of the settings file to read instead of `onceflow.toml`. |
| `ONCEFLOW_GROUP_BY_NAMES` | `long` or `short`: whether the topics of `app.group_by()` repeat \
the application id, as they do with `after=`. Set it only if a worker asks for it. |
| `ONCEFLOW_INTO` | The suffix of `onceflow worker --into`, for other commands on that copy. |
| `ONCEFLOW_META_ENDPOINTS` | Addresses of the coordinator cluster for `onceflow meta`. |
| `ONCEFLOW_CACHE` | Cache directory of the local Kafka, instead of `~/.cache/onceflow`. |
"""


def shown(value: object) -> str:
    if value is None or value == {}:
        return "not set"
    if isinstance(value, ByteSize):
        return f"`{value.human_readable().replace('.0', '')}`"
    return f"`{value:g}`" if isinstance(value, float) else f"`{value}`"


def type_of(name: str) -> str:
    """Describe the values of a setting: its choices, or its type and range."""
    field = Settings.model_fields[name]
    kind = field.annotation
    if type(None) in get_args(kind):
        kind = get_args(kind)[0]
    if get_origin(kind) is Literal:
        return "one of " + ", ".join(map(shown, get_args(kind)))
    if get_origin(kind) is dict:
        return "dict"
    if isinstance(kind, type) and issubclass(kind, Enum):
        return "one of " + ", ".join(map(shown, kind))
    if kind is str or get_args(kind)[:1] == (str,):
        return "string"
    limits = [
        f"{words} {shown(kind(getattr(constraint, limit)))}"
        for limit, words in LIMITS.items()
        for constraint in field.metadata
        if hasattr(constraint, limit)
    ]
    return ", ".join([TYPES[kind], *limits])


def setting(name: str, doc: str) -> str:
    variable = ENVIRONMENT_PREFIX + name.upper() + ("__<PROPERTY>" if name == "kafka" else "")
    row = shown(Settings.model_fields[name].default), type_of(name), f"`{variable}`"
    return page(
        f"### `{name}`",
        paragraphs(with_code(doc)),
        table(("Default", "Type", "Environment variable"), [row]),
    )


def pages() -> dict[str, str]:
    docs = attribute_docs(Settings)
    if stray := set(" ".join(GROUPS.values()).split()) ^ set(Settings.model_fields):
        raise LookupError(f"Settings and GROUPS in tests/reference/settings.py differ: {stray}")
    parts = [INTRODUCTION]
    for title, names in GROUPS.items():
        parts += [f"## {title}", *(setting(name, docs[name]) for name in names.split())]
    parts.append("## Derived values")
    for row in Settings.load({}, {}).explain():
        if row.name not in docs:
            text = f"{with_code(row.doc)} With default settings it is `{row.value}`."
            parts += [f"### `{row.name}`", paragraphs(text)]
    return {"reference/settings.md": page(*parts, OTHER_VARIABLES)}
