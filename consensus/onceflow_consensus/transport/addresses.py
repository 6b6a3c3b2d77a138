"""How the members of a group are reached: their addresses, and TLS.

A member has two addresses: one for its peers, one for clients, so that the two can have different
authorities and firewalls. Addresses of members that join later travel in the membership change.

TLS is mutual or not there at all: a side that shows a certificate also demands one from the other,
signed by the same authority. TLS 1.3 only, since both ends are ours.
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec

from onceflow_consensus.errors import InvalidOptions
from onceflow_consensus.quorum.majority import PeerId

_MAX_PORT = 65535


@dataclass(frozen=True, slots=True)
class Address:
    """Host and port. An IPv6 host is written in brackets."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_address(text: str) -> Address:
    """Return the address written as ``host:port``."""
    host, colon, port = text.rpartition(":")
    is_number = port.isascii() and port.isdigit()
    if not colon or not host or not is_number or int(port) > _MAX_PORT:
        raise InvalidOptions(
            f"{text!r} is not a valid address; use host:port, such as 127.0.0.1:7400"
        )
    return Address(host.removeprefix("[").removesuffix("]"), int(port))


@dataclass(frozen=True, slots=True)
class MemberAddresses:
    """Where peers and where clients reach a member."""

    peer: Address
    client: Address


_Book = dict[int, tuple[str, str]]
_decode_book = msgspec.msgpack.Decoder(_Book).decode


def encode_book(book: Mapping[PeerId, MemberAddresses]) -> bytes:
    """Return addresses of members as bytes, equal for equal books."""
    return msgspec.msgpack.encode(
        {peer_id: (str(book[peer_id].peer), str(book[peer_id].client)) for peer_id in sorted(book)}
    )


def decode_book(data: bytes) -> dict[PeerId, MemberAddresses]:
    """Return the addresses that ``encode_book`` wrote; none for no data."""
    if not data:
        return {}
    try:
        book = _decode_book(data)
    except msgspec.DecodeError as error:
        raise InvalidOptions(f"the node addresses cannot be read: {error}") from error
    return {
        peer_id: MemberAddresses(parse_address(peer), parse_address(client))
        for peer_id, (peer, client) in book.items()
    }


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """PEM files: own certificate with its chain, its key, and the authority of the other side.

    Peers and clients should have different authorities: who holds a certificate of the peers'
    authority can take part in consensus.
    """

    certificate: Path
    key: Path
    authority: Path


def server_context(files: TlsFiles) -> ssl.SSLContext:
    """Return the settings of a listener that demands certificates."""
    return _loaded(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), files)


def client_context(files: TlsFiles) -> ssl.SSLContext:
    """Return the settings of who connects; the listener's name or address is checked."""
    return _loaded(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), files)


def _loaded(context: ssl.SSLContext, files: TlsFiles) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        context.load_cert_chain(files.certificate, files.key, _refuse_encrypted)
        context.load_verify_locations(files.authority)
    except OSError as error:  # ssl.SSLError is one
        raise InvalidOptions(
            f"the TLS files {files.certificate}, {files.key} and {files.authority} cannot be used "
            f"({error}); nothing was started. Check their paths and that key and certificate match."
        ) from error
    return context


def _refuse_encrypted() -> str:
    """Take the place of OpenSSL's question for a password, which a service would wait at."""
    raise InvalidOptions(
        "the TLS private key is encrypted, which is not supported; nothing was started. Decrypt "
        "it with: openssl pkey -in KEY -out NEW_KEY"
    )
