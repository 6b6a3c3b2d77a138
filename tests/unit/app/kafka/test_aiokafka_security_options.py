"""The repair of hanging transactions connects with the TLS and SASL options of librdkafka."""

from __future__ import annotations

import shutil
import ssl
import subprocess
import time
from contextlib import suppress

import pytest

from harness.programs.certificates import CertificateAuthority
from onceflow.errors import ConfigError
from onceflow.kafka.aiokafka_security_options import build_aiokafka_options
from onceflow.kafka.configuration import ClientConfig


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return CertificateAuthority(tmp_path_factory.mktemp("tls"), "authority").files("node")


def translated(options):
    return build_aiokafka_options(ClientConfig("localhost:9092", options))


def handshake(files, options, host="localhost"):
    """Connect in memory to a server that requires a client certificate."""
    certificate, key, authority = files.certificate, files.key, files.authority
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(certificate, key)
    serving.load_verify_locations(authority)
    serving.verify_mode = ssl.CERT_REQUIRED
    login = {"ssl.certificate.pem": certificate.read_text(), "ssl.key.pem": key.read_text()}
    if "ssl.key.location" in options:
        login = {"ssl.certificate.location": str(certificate)}
    context = translated({"security.protocol": "ssl", **login, **options})["ssl_context"]
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = context.wrap_bio(down, up, server_hostname=host)
    server = serving.wrap_bio(up, down, server_side=True)
    for side in (client, server) * 3:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    assert server.getpeercert()


def test_authorities_are_read_from_a_file_a_directory_or_inline(files, tmp_path):
    shutil.copy(files.authority, tmp_path)
    subprocess.run(["openssl", "rehash", tmp_path], check=True)
    handshake(files, {"ssl.ca.location": str(tmp_path)})
    handshake(files, {"ssl.ca.pem": files.authority.read_text()})
    handshake(files, {"ssl.ca.location": str(files.authority), "ssl.key.location": str(files.key)})


def test_the_broker_is_verified_unless_that_is_disabled(files):
    trust = {"ssl.ca.location": str(files.authority)}
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(files, {"ssl.ca.location": "probe"})
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(files, trust, host="other")
    handshake(files, {"enable.ssl.certificate.verification": False})
    handshake(files, trust | {"ssl.endpoint.identification.algorithm": "none"}, host="other")


async def test_the_oauth_token_has_its_extensions():
    options = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanisms": "OAUTHBEARER"}
    options["oauth_cb"] = lambda _: ("token", time.time() + 60, "shop", {"cluster": "a"})
    provider = translated(options)["sasl_oauth_token_provider"]
    assert (await provider.token(), provider.extensions()) == ("token", {"cluster": "a"})


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"security.protocol": "SSL", "ssl.keystore.location": "a.p12"}, "ssl.keystore.location"),
        ({"security.protocol": "SASL_PLAINTEXT"}, "GSSAPI"),
    ],
)
def test_unsupported_credentials_are_named(options, named):
    with pytest.raises(ConfigError, match=named):
        translated(options)
