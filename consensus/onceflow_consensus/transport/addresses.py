"""Node addresses and TLS configuration.

A node has one address for its peers and another address for clients. The two addresses can
therefore have different certificate authorities (CAs) and firewall rules. When a node joins the
cluster later, the membership change carries its addresses.

TLS is always mutual: each side presents a certificate, and requires the other side's certificate to
be signed by the same CA. Only TLS 1.3 is supported, because this package runs on both ends.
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
    """A node's addresses for peers and for clients."""

    peer: Address
    client: Address


_Book = dict[int, tuple[str, str]]
_decode_book = msgspec.msgpack.Decoder(_Book).decode


def encode_address_book(book: Mapping[PeerId, MemberAddresses]) -> bytes:
    """Encode the members' addresses. The encoding is deterministic."""
    return msgspec.msgpack.encode(
        {peer_id: (str(book[peer_id].peer), str(book[peer_id].client)) for peer_id in sorted(book)}
    )


def decode_address_book(data: bytes) -> dict[PeerId, MemberAddresses]:
    """Decode the members' addresses. Empty data gives an empty mapping."""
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
    """The PEM files for mutual TLS: a certificate chain, its key, and the trusted CA.

    Use different CAs for peers and for clients. Anyone with a certificate from the peers' CA can
    take part in consensus.
    """

    certificate: Path
    key: Path
    authority: Path


def create_server_tls_context(files: TlsFiles) -> ssl.SSLContext:
    """Create the TLS context of a listener, which requires client certificates."""
    return _load_tls_files(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), files)


def create_client_tls_context(files: TlsFiles) -> ssl.SSLContext:
    """Create the TLS context for outgoing connections.

    The context checks the server's certificate against its host name or IP address.
    """
    return _load_tls_files(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), files)


def _load_tls_files(context: ssl.SSLContext, files: TlsFiles) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        context.load_cert_chain(files.certificate, files.key, _reject_encrypted_key)
        context.load_verify_locations(files.authority)
    except OSError as error:  # ssl.SSLError is one
        raise InvalidOptions(
            f"the TLS files {files.certificate}, {files.key} and {files.authority} cannot be used "
            f"({error}); nothing was started. Check their paths and that key and certificate match."
        ) from error
    return context


def _reject_encrypted_key() -> str:
    """Raise an error to reject a TLS key that is protected by a password.

    OpenSSL calls this function when it needs a key's password. Without the callback, OpenSSL would
    prompt for the password and block the service.
    """
    raise InvalidOptions(
        "the TLS private key is encrypted, which is not supported; nothing was started. Decrypt "
        "it with: openssl pkey -in KEY -out NEW_KEY"
    )
