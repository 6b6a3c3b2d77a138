"""A timeout error explains why the brokers did not respond."""

from __future__ import annotations

from contextlib import AbstractContextManager

import pytest
from confluent_kafka import KafkaError as K

from onceflow.errors import ConfigError, Unreachable
from onceflow.kafka import blocking_admin_requests
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.errors import ConnectionMonitor
from onceflow.observe.redaction import redact_text


def test_the_last_connection_error_explains_a_timeout():
    heard = []
    connection = ConnectionMonitor(heard.append)
    assert type(connection.build_timeout_error("describe topics", 2.0)) is Unreachable
    refused = K(K._TRANSPORT, "Connect to localhost:1 failed: Connection refused")
    connection(refused)
    error = connection.build_timeout_error("describe topics", 2.0)
    assert type(error) is Unreachable
    assert "describe topics: no response within 2 s" in str(error)
    assert "Connection refused" in str(error)
    assert "advertised" in str(error)
    assert (heard, connection.count, connection.get_auth_error("x")) == ([refused], 1, None)


def test_rejected_credentials_are_a_configuration_error_not_a_timeout():
    connection = ConnectionMonitor()
    connection(K(K._AUTHENTICATION, "SASL authentication error"))
    assert type(connection.get_auth_error("consumer")) is ConfigError
    error = connection.build_timeout_error("cluster id", 2.0)
    assert type(error) is ConfigError
    assert "sasl.password" in str(error)


@pytest.mark.parametrize("alert", ["certificate required", "bad certificate"])
def test_a_missing_certificate_is_a_configuration_error_that_names_the_setting(alert):
    connection = ConnectionMonitor()
    said = f"Receive failed: SSL routines::tlsv13 alert {alert}: SSL alert number 116"
    connection(K(K._TRANSPORT, said))
    connection(K(K._ALL_BROKERS_DOWN, "1/1 brokers are down"))
    error = connection.get_auth_error("cluster id")
    assert type(error) is ConfigError
    assert "kafka.ssl.certificate.location" in str(error)
    assert redact_text(str(error)) == str(error), "the log hides a part of the advice"


def test_all_brokers_down_does_not_mask_an_authentication_failure():
    connection = ConnectionMonitor()
    down = K(K._ALL_BROKERS_DOWN, "1/1 brokers are down")
    connection(down)
    assert connection.last is down
    connection(K(K._AUTHENTICATION, "SASL authentication error"))
    connection(down)
    assert type(connection.get_auth_error("consumer")) is ConfigError
    connection(K(K._TRANSPORT, "Connection refused"))
    assert connection.get_auth_error("consumer") is None


class Clients(AbstractContextManager):
    """Stands for librdkafka's administration clients; each poll tells what was put here."""

    def __init__(self):
        self.errors = []
        self.made = 0

    def __call__(self, _config, on_error):
        self.made += 1
        self._on_error = on_error
        return self

    def poll(self, _timeout_s):
        while self.errors:
            self._on_error(self.errors.pop())

    def __exit__(self, *_):
        pass

    def abandon(self):
        pass

    def silent(self, _client, _timeout_s):
        raise TimeoutError

    def refused(self, _client, _timeout_s):
        self.errors.append(K(K._AUTHENTICATION, "SASL authentication error"))
        raise TimeoutError


@pytest.fixture
def clients(monkeypatch):
    clients = Clients()
    monkeypatch.setattr(blocking_admin_requests, "create_admin_client", clients)
    return clients


async def test_an_old_rejection_does_not_explain_a_later_timeout(clients):
    admin = KafkaAdmin({})
    with pytest.raises(ConfigError, match="sasl"):
        await admin.run_request("first", clients.refused, 5.0)
    assert clients.made == 1
    with pytest.raises(Unreachable, match="later: no response"):
        await admin.run_request("later", clients.silent, 0.0)
    clients.errors.append(K(K._AUTHENTICATION, "SASL authentication error"))
    with pytest.raises(Unreachable, match="told late: no response"):
        await admin.run_request("told late", clients.silent, 0.0)
    assert clients.made == 5, "who was refused is not asked again"
    admin.close()


async def test_a_response_proves_that_credentials_are_accepted(clients):
    admin = KafkaAdmin({})

    def answers(_client, _timeout_s):
        admin.client._connection(K(K._AUTHENTICATION, "SASL authentication error"))
        return 7

    assert await admin.run_request("meanwhile", answers) == 7
    assert admin.client._connection.get_auth_error("x") is None
    admin.close()
