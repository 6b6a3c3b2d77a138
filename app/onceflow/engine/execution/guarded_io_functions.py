"""Lists the I/O functions that `external_call_guard` patches to block external calls.

Patching the socket and subprocess functions is enough for most libraries. A library needs its own
entries in two cases:

- It does I/O in C code, which bypasses those functions.
- It does I/O in a background task or thread, where the guard cannot determine which record caused
  it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

CallDescriber = Callable[[Sequence[Any]], str]
"""A function that describes an I/O call for an error message: "connect to db:5432".

It receives the call's positional arguments. It returns "" if the call does not leave the process.
"""

OPAQUE_DRIVERS: Final = frozenset({"psycopg2", "MySQLdb", "mariadb", "pymssql", "pyodbc"})
"""Database drivers whose queries cannot be intercepted, because they connect in C code."""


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


def _describe_functions_as(operation: str, *targets: str) -> dict[str, CallDescriber]:
    return dict.fromkeys(targets, lambda _: operation)


def _build_qualified_method_names(owner: str, names: str) -> list[str]:
    return [f"{owner}.{name}" for name in names.split()]


_GRPC_KINDS: Final = ("UnaryUnary", "UnaryStream", "StreamUnary", "StreamStream")

TARGETS: Final[dict[str, CallDescriber]] = {
    **dict.fromkeys(
        _build_qualified_method_names("socket:socket", "connect connect_ex"), _describe_connect
    ),
    **dict.fromkeys(
        _build_qualified_method_names("socket:socket", "send sendall sendmsg sendfile"),
        _describe_send,
    ),
    **dict.fromkeys(_build_qualified_method_names("ssl:SSLSocket", "send write"), _describe_send),
    "socket:socket.sendto": lambda arguments: _describe_send_to(arguments[-1]),
    **_describe_functions_as(
        "run a program", "subprocess:Popen.__init__", "os:system", "os:posix_spawn"
    ),
    # uvloop connects and sends in C.
    **_describe_functions_as(
        "open a connection",
        *_build_qualified_method_names(
            "uvloop:Loop", "create_connection create_unix_connection sock_connect"
        ),
        *_build_qualified_method_names("uvloop:Loop", "create_datagram_endpoint sock_sendall"),
    ),
    **_describe_functions_as(
        "run a program",
        *_build_qualified_method_names("uvloop:Loop", "subprocess_exec subprocess_shell"),
    ),
    **dict.fromkeys(
        _build_qualified_method_names("asyncio.streams:StreamWriter", "write writelines"),
        lambda arguments: _describe_send_to(arguments[0].get_extra_info("peername")),
    ),
    **_describe_functions_as(
        "send data over a connection", "anyio._backends._asyncio:SocketStream.send"
    ),
    **_describe_functions_as("make an HTTP request", "aiohttp.connector:BaseConnector.connect"),
    **_describe_functions_as(
        "access a database",
        "asyncpg.connection:Connection._check_open",
        "psycopg._connection_base:BaseConnection._start_query",
        "psycopg.connection:Connection._get_connection_params",
        "psycopg.connection_async:AsyncConnection._get_connection_params",
        "psycopg2:_connect",
        *_build_qualified_method_names(
            "sqlalchemy.engine.base:Connection", "execute exec_driver_sql scalar"
        ),
    ),
    **_describe_functions_as(
        "make a gRPC call",
        *(f"grpc.aio._channel:{kind}MultiCallable.__call__" for kind in _GRPC_KINDS),
        *(
            f"grpc._channel:_{kind}MultiCallable.{name}"
            for kind in _GRPC_KINDS
            for name in ("__call__", "with_call", "future")
        ),
    ),
    **_describe_functions_as(
        "publish a message",
        *_build_qualified_method_names(
            "aiokafka.producer.producer:AIOKafkaProducer", "send send_batch"
        ),
        "kafka.producer.kafka:KafkaProducer.send",
        "paho.mqtt.client:Client.publish",
    ),
}
"""The I/O functions to patch in order to block external calls, as ``module:Class.method``."""
