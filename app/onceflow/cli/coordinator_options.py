"""Defines the options of ``onceflow meta`` for running a coordinator node or connecting to it.

The consensus modules are imported inside functions, so that ``--help`` is fast.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from onceflow.cli.shared_options import parse_argument_with_regex
from onceflow.coordinator.connection_options import (
    DEFAULT_CLUSTER,
    TLS_FILES,
    build_client_options,
    locate_tls_files,
    read_token,
    translate_cluster_errors,
)
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.http.access_control import HttpSecurity
    from onceflow_consensus.client import ClientOptions
    from onceflow_consensus.server.options import ServerOptions
    from onceflow_consensus.transport.addresses import MemberAddresses

DEFAULT_MEMBER = "1=127.0.0.1:7400,127.0.0.1:7401"
DEFAULT_ENDPOINT = "127.0.0.1:7401"

HTTP_OFF = "off"

CLIENT_SESSION_TIMEOUT_S = 60.0
"""The seconds for which the coordinator cluster remembers its response to a client's write.

If the client retries the write within this time, the write is not applied twice.
"""


_Cluster = Annotated[
    str,
    typer.Option(
        "--cluster",
        description="Name of the coordinator cluster. Nodes and clients with a different name are "
        "rejected.",
    ),
]
TlsFolder = Annotated[
    Path | None,
    typer.Option(
        "--tls", description=f"Connect with TLS, using {', '.join(TLS_FILES)} from this directory."
    ),
]
TokenFile = Annotated[
    Path | None,
    typer.Option(
        "--token-file",
        description="File with the token that clients use to authenticate to the nodes.",
    ),
]


@dataclass(frozen=True, slots=True)
class CoordinatorConnectionOptions:
    """Command-line options for connecting to the coordinator cluster."""

    endpoints: Annotated[
        str,
        typer.Option(
            "--endpoints",
            envvar="ONCEFLOW_META_ENDPOINTS",
            description="Client addresses of coordinator nodes: host:port,host:port. One "
            "reachable node is enough.",
        ),
    ] = DEFAULT_ENDPOINT
    cluster: _Cluster = DEFAULT_CLUSTER
    tls: TlsFolder = None
    token_file: TokenFile = None
    timeout_s: Annotated[
        float,
        typer.Option(
            "--timeout", ge=0.1, description="Seconds to wait for a response from the cluster."
        ),
    ] = 10.0

    def to_client_options(self) -> ClientOptions:
        """Convert the command-line options to the coordinator client's `ClientOptions`."""
        options = build_client_options(
            self.endpoints, self.cluster, self.token_file, self.tls, self.timeout_s
        )
        return replace(options, session_timeout_s=CLIENT_SESSION_TIMEOUT_S)


@dataclass(frozen=True, slots=True)
class CoordinatorNodeOptions:
    """Command-line options for running a coordinator node."""

    directory: Annotated[
        Path, typer.Option("--dir", description="Data directory. Each node needs its own.")
    ]
    peer_id: Annotated[
        int,
        typer.Option("--id", ge=1, description="The node id. Never reuse it for another node."),
    ] = 1
    member: Annotated[
        list[str] | None,
        typer.Option(
            "--member",
            metavar="ID=PEER,CLIENT",
            description="A node's id, its peer address (for other nodes) and its client address. "
            "Repeat the option for each node, and pass the same list to all nodes. Default: "
            f"{DEFAULT_MEMBER}.",
        ),
    ] = None
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="PEER,CLIENT",
            description="Listen on these addresses instead of the node's addresses in --member.",
        ),
    ] = None
    joining: Annotated[
        bool,
        typer.Option(
            "--join",
            description="Start with no state, and wait until 'meta members add' adds this node to "
            "an existing cluster.",
        ),
    ] = False
    engine: Annotated[
        Literal["raft", "paxos"],
        typer.Option(
            description="Consensus protocol. It must be the same on all nodes and cannot be "
            "changed later."
        ),
    ] = "raft"
    cluster: _Cluster = DEFAULT_CLUSTER
    peer_tls: Annotated[
        Path | None,
        typer.Option(
            "--peer-tls",
            description=f"Use mutual TLS between nodes, with {', '.join(TLS_FILES)} from this "
            "directory.",
        ),
    ] = None
    client_tls: Annotated[
        Path | None,
        typer.Option(
            "--client-tls",
            description=f"Use mutual TLS for clients, with {', '.join(TLS_FILES)} from this "
            "directory.",
        ),
    ] = None
    token_file: TokenFile = None
    exposure: Annotated[
        Literal["refuse", "allow"],
        typer.Option(
            "--exposure",
            description="What to do if other machines can reach the peer address without "
            "--peer-tls, or the client address without both --client-tls and --token-file: refuse "
            "to start, or allow it.",
        ),
    ] = "refuse"
    snapshot_log_bytes: Annotated[
        int | None,
        typer.Option(
            "--snapshot-log-bytes",
            ge=4096,
            description="Take a snapshot and compact the log after this many bytes of commands. "
            "Default: 64 MB.",
        ),
    ] = None
    trace: Annotated[
        Path | None,
        typer.Option(
            "--trace",
            description="Append a JSON line to this file for every state transition and message, "
            "for programs that verify the protocol. The file grows without limit.",
        ),
    ] = None
    http: Annotated[
        str | None,
        typer.Option(
            envvar="ONCEFLOW_HTTP",
            description="Address (host:port) of the status page, /metrics and /health, or "
            f"{HTTP_OFF!r}. Default: 127.0.0.1:9464, or the next free port.",
        ),
    ] = None
    http_tls_cert: Annotated[
        str | None,
        typer.Option(
            "--http-tls-cert",
            envvar="ONCEFLOW_HTTP_TLS_CERT",
            description="PEM file with a certificate. Enables TLS for --http.",
        ),
    ] = None
    http_tls_key: Annotated[
        str | None,
        typer.Option(
            "--http-tls-key",
            envvar="ONCEFLOW_HTTP_TLS_KEY",
            description="PEM file with the private key for --http-tls-cert.",
        ),
    ] = None
    http_token_file: Annotated[
        str | None,
        typer.Option(
            "--http-token-file",
            envvar="ONCEFLOW_HTTP_TOKEN_FILE",
            description="File with the token that clients of --http must send. Health probes do "
            "not need it.",
        ),
    ] = None
    http_token: Annotated[
        str | None,
        typer.Option(
            "--http-token",
            envvar="ONCEFLOW_HTTP_TOKEN",
            description="The token for --http. Prefer the environment variable, because other "
            "users can read command lines.",
        ),
    ] = field(default=None, repr=False)
    http_exposure: Annotated[
        Literal["refuse", "allow"],
        typer.Option(
            "--http-exposure",
            envvar="ONCEFLOW_HTTP_EXPOSURE",
            description="What to do if --http is reachable from other machines without both TLS "
            "and a token: refuse to start, or allow it.",
        ),
    ] = "refuse"

    def build_http_security(self) -> HttpSecurity:
        """Return the TLS and token settings for the ``--http`` address."""
        from onceflow.http.access_control import HttpSecurity
        from onceflow.settings import HttpExposure

        return HttpSecurity.from_settings(
            token=self.http_token,
            token_file=self.http_token_file,
            tls_cert=self.http_tls_cert,
            tls_key=self.http_tls_key,
            exposure=HttpExposure(self.http_exposure),
        )

    def check_exposure(self, listen: MemberAddresses) -> None:
        """Raise a `ConfigError` if other machines could connect without authentication."""
        from onceflow.http.access_control import is_loopback

        needs = (
            (listen.peer, "--peer-tls", self.peer_tls),
            (listen.client, "--client-tls", self.client_tls),
            (listen.client, "--token-file", self.token_file),
        )
        lacking = [name for at, name, given in needs if not (given or is_loopback(at.host))]
        if lacking and self.exposure == "refuse":
            raise ConfigError(
                f"The node would listen beyond loopback, on {listen.peer} and {listen.client}, "
                "where anyone who can reach it could read and change the transaction log. The "
                f"node was not started. Add {', '.join(lacking)}. If the network already "
                "restricts access, add --exposure allow instead. See 'onceflow docs security'."
            )

    def to_server_options(self) -> ServerOptions:
        """Validate these options and convert them to the node's `ServerOptions`."""
        from onceflow_consensus.replica import Engine
        from onceflow_consensus.server.options import ServerOptions, Start

        members = dict(map(parse_member, self.member or [DEFAULT_MEMBER]))
        if self.listen is None and self.peer_id not in members:
            raise ConfigError(
                f"Node {self.peer_id} is not in the --member list {sorted(members)}. The node was "
                "not started. Add it to the list, or specify its addresses with --listen."
            )
        listen = members[self.peer_id] if self.listen is None else parse_address_pair(self.listen)
        with translate_cluster_errors():
            return ServerOptions(
                peer_id=self.peer_id,
                cluster_id=self.cluster,
                directory=self.directory,
                listen=listen,
                members=members,
                start=Start.JOIN if self.joining else Start.FOUND,
                engine=Engine(self.engine),
                peer_tls=locate_tls_files(self.peer_tls),
                client_tls=locate_tls_files(self.client_tls),
                client_token=read_token(self.token_file),
                snapshot_log_bytes=self.snapshot_log_bytes,
            )


def parse_member(text: str) -> tuple[int, MemberAddresses]:
    """Parse ``ID=PEER,CLIENT`` into a coordinator node's id and its two addresses.

    PEER is the address for other nodes, and CLIENT is the address for clients. An example is
    ``1=10.0.0.1:7400,10.0.0.1:7401``.
    """
    what = f"node specification (ID=PEER,CLIENT, for example {DEFAULT_MEMBER})"
    number, pair = parse_argument_with_regex(text, "0*([1-9][0-9]*)=(.*)", what)
    return int(number), parse_address_pair(pair)


def parse_address_pair(text: str) -> MemberAddresses:
    """Parse ``PEER,CLIENT`` into a node's peer address and client address."""
    from onceflow_consensus.transport.addresses import MemberAddresses, parse_address

    what = (
        "pair of peer and client addresses (PEER,CLIENT, for example 10.0.0.1:7400,10.0.0.1:7401)"
    )
    peer, client = parse_argument_with_regex(text, "([^,]*),(.*)", what)
    with translate_cluster_errors():
        return MemberAddresses(parse_address(peer.strip()), parse_address(client.strip()))
