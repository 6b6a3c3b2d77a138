"""The functions through which calls leave the process; `external_call_guard` wraps them.

Pure-Python libraries ultimately use a socket or start a program. The other entries are for
calls that would pass unseen: C code makes them, or a background task or thread that belongs to no
record.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

CallDescriber = Callable[[Sequence[Any]], str]
"""A function that describes a call from its positional arguments, or returns "" if the call stays
within the process.
"""

OPAQUE_DRIVERS: Final = frozenset({"psycopg2", "MySQLdb", "mariadb", "pymssql", "pyodbc"})
"""Database drivers whose connections are C objects, so that their queries cannot be wrapped."""


def _format_address(address: Any) -> str:
    return f"{address[0]}:{address[1]}" if isinstance(address, tuple) else str(address)


def _describe_connect(arguments: Sequence[Any]) -> str:
    return f"connect to {_format_address(arguments[-1])}"


def _describe_send_to(peer: Any) -> str:
    # The event loop wakes itself through a pair of sockets, which have no names.
    return f"send data to {_format_address(peer)}" if peer else ""


def _describe_send(arguments: Sequence[Any]) -> str:
    try:
        return _describe_send_to(arguments[0].getpeername())
    except OSError:
        return "send data over a socket"


def _map_targets_to_description(operation: str, *targets: str) -> dict[str, CallDescriber]:
    return dict.fromkeys(targets, lambda _: operation)


def _qualify_methods(owner: str, names: str) -> list[str]:
    return [f"{owner}.{name}" for name in names.split()]


_GRPC_KINDS: Final = ("UnaryUnary", "UnaryStream", "StreamUnary", "StreamStream")

TARGETS: Final[dict[str, CallDescriber]] = {
    **dict.fromkeys(_qualify_methods("socket:socket", "connect connect_ex"), _describe_connect),
    **dict.fromkeys(
        _qualify_methods("socket:socket", "send sendall sendmsg sendfile"), _describe_send
    ),
    **dict.fromkeys(_qualify_methods("ssl:SSLSocket", "send write"), _describe_send),
    "socket:socket.sendto": lambda arguments: _describe_send_to(arguments[-1]),
    **_map_targets_to_description(
        "run a program", "subprocess:Popen.__init__", "os:system", "os:posix_spawn"
    ),
    # uvloop connects and sends in C.
    **_map_targets_to_description(
        "open a connection",
        *_qualify_methods("uvloop:Loop", "create_connection create_unix_connection sock_connect"),
        *_qualify_methods("uvloop:Loop", "create_datagram_endpoint sock_sendall"),
    ),
    **_map_targets_to_description(
        "run a program", *_qualify_methods("uvloop:Loop", "subprocess_exec subprocess_shell")
    ),
    **dict.fromkeys(
        _qualify_methods("asyncio.streams:StreamWriter", "write writelines"),
        lambda arguments: _describe_send_to(arguments[0].get_extra_info("peername")),
    ),
    **_map_targets_to_description(
        "send data over a connection", "anyio._backends._asyncio:SocketStream.send"
    ),
    **_map_targets_to_description(
        "make an HTTP request", "aiohttp.connector:BaseConnector.connect"
    ),
    **_map_targets_to_description(
        "access a database",
        "asyncpg.connection:Connection._check_open",
        "psycopg._connection_base:BaseConnection._connect_gen",
        "psycopg._connection_base:BaseConnection._start_query",
        "psycopg2:_connect",
        *_qualify_methods("sqlalchemy.engine.base:Connection", "execute exec_driver_sql scalar"),
    ),
    **_map_targets_to_description(
        "make a gRPC call",
        *(f"grpc.aio._channel:{kind}MultiCallable.__call__" for kind in _GRPC_KINDS),
        *(
            f"grpc._channel:_{kind}MultiCallable.{name}"
            for kind in _GRPC_KINDS
            for name in ("__call__", "with_call", "future")
        ),
    ),
    **_map_targets_to_description(
        "publish a message",
        *_qualify_methods("aiokafka.producer.producer:AIOKafkaProducer", "send send_batch"),
        "kafka.producer.kafka:KafkaProducer.send",
        "paho.mqtt.client:Client.publish",
    ),
}
"""The functions to guard, each with a function that describes its call for the error.

The keys are in the notation of `FunctionPatcher`.
"""
