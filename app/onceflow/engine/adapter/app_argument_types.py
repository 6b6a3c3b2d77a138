"""Declares the keyword arguments that `App` accepts in ``**options``, for type checkers.

With these declarations, a type checker reports misspelt settings.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypedDict

from onceflow.engine.api_types import Duration


class FaustAppOptions(TypedDict, total=False):
    """The keyword arguments of `faust.App`, including the deprecated arguments.

    A test checks that no argument is missing.
    """

    aerospike_retries_on_exception: Any
    aerospike_sleep_seconds_between_retries_on_exception: Any
    agent_supervisor: Any
    autodiscover: Any
    beacon: Any
    blocking_timeout: Any
    broker_api_version: str | None
    broker_check_crcs: bool | None
    broker_client_id: str | None
    broker_commit_every: int | None
    broker_commit_interval: Duration | str | None
    broker_commit_livelock_soft_timeout: Duration | str | None
    broker_consumer: Any
    broker_credentials: Any
    broker_heartbeat_interval: Duration | str | None
    broker_max_poll_interval: Duration | str | None
    broker_max_poll_records: int | None
    broker_producer: Any
    broker_rebalance_timeout: Duration | str | None
    broker_request_timeout: Duration | str | None
    broker_session_timeout: Duration | str | None
    cache: Any
    canonical_url: Any
    client_id: Any
    commit_interval: Any
    config_source: Any
    consumer_api_version: str | None
    consumer_auto_offset_reset: str | None
    consumer_connections_max_idle_ms: int | None
    consumer_group_instance_id: str | None
    consumer_max_fetch_size: int | None
    consumer_metadata_max_age_ms: int | None
    crash_app_on_aerospike_exception: Any
    create_reply_topic: Any
    cython_optimizations: Any
    datadir: Any
    debug: bool | None
    default_partitions: Any
    env: Mapping[str, str] | None
    env_prefix: str | None
    id_format: str | None
    key_serializer: Any
    logging_config: Any
    loghandlers: Any
    loop: Any
    monitor: Any
    num_standby_replicas: Any
    origin: str | None
    processing_guarantee: Any
    producer_acks: int | None
    producer_api_version: str | None
    producer_compression_type: str | None
    producer_connections_max_idle_ms: int | None
    producer_linger: Any
    producer_linger_ms: int | None
    producer_max_batch_size: int | None
    producer_max_request_size: int | None
    producer_metadata_max_age_ms: int | None
    producer_partitioner: Any
    producer_request_timeout: Duration | str | None
    producer_threaded: bool
    recovery_consistency_check: Any
    replication_factor: Any
    reply_create_topic: bool | None
    reply_expires: Duration | str | None
    reply_to: str | None
    reply_to_prefix: str | None
    ssl_context: Any
    store: Any
    store_check_exists: Any
    stream_ack_cancelled_tasks: bool | None
    stream_ack_exceptions: bool | None
    stream_buffer_maxsize: int | None
    stream_processing_timeout: Duration | str | None
    stream_publish_on_commit: bool | None
    stream_recovery_delay: Duration | str | None
    stream_wait_empty: bool | None
    table_cleanup_interval: Duration | str | None
    table_key_index_size: int | None
    table_standby_replicas: int | None
    tabledir: Any
    timezone: Any
    topic_allow_declare: bool | None
    topic_disable_leader: bool | None
    topic_partitions: int | None
    topic_replication_factor: int | None
    url: Any
    value_serializer: Any
    version: int | None
    web: Any
    web_application_options: Any
    web_bind: str | None
    web_cors_options: Any
    web_enabled: bool | None
    web_graph_enabled: bool | None
    web_host: str | None
    web_in_thread: bool | None
    web_metrics_enabled: bool | None
    web_port: int | None
    web_router_enabled: bool | None
    web_ssl_context: Any
    web_stats_enabled: bool | None
    web_tables_enabled: bool | None
    web_transport: Any
    worker_redirect_stdouts: bool | None
    worker_redirect_stdouts_level: Any
    Agent: Any
    ConsumerScheduler: Any
    Event: Any
    GlobalTable: Any
    HttpClient: Any
    LeaderAssignor: Any
    Monitor: Any
    PartitionAssignor: Any
    Router: Any
    Schema: Any
    Serializers: Any
    SetGlobalTable: Any
    SetTable: Any
    Stream: Any
    Table: Any
    TableManager: Any
    Topic: Any
    Worker: Any
