"""Secrets are redacted from logs and output, and text without secrets is unchanged."""

from __future__ import annotations

import base64
import json
import re
import traceback
from typing import TYPE_CHECKING
from urllib.parse import quote

from hypothesis import assume, example, given
from hypothesis import strategies as st

from onceflow.errors import ConfigError
from onceflow.observe.redaction import redact_text
from onceflow.settings import Settings
from onceflow.sinks.mysql.session import parse_dsn as parameters_of_mysql
from onceflow.sinks.postgresql.session import PostgreSQLSession

if TYPE_CHECKING:
    from collections.abc import Callable

SPECIAL = "/#@:?%&=,;'\"()[]{}\\ +-._~!$*|<>`^"
MARK = "hunter2"
passwords = st.builds(
    lambda before, between, after: f"{before}{MARK}{between}{MARK}{after}",
    *[st.text(SPECIAL + "aZ9é", max_size=6)] * 3,
)
"""Each has the mark twice, so that no part of it may be left."""
surroundings = st.sampled_from(["{}", "cannot open {}", "cannot open {} in 5 s", "{}\nnext a@b"])
schemes = st.sampled_from(["postgresql", "mysql", "kafka", "onceflow", "https", "redis+tls"])


def hides(text: str) -> bool:
    return MARK not in redact_text(text)


@given(passwords, schemes, surroundings)
@example("a@b hunter2/x", "mysql", "{}")
@example('9é"hunter2', "mysql", "{}")
def test_no_password_in_a_url_survives(password: str, scheme: str, around: str):
    # What begins like a port or has a URL in it cannot be told from one.
    assume(not re.match(r"\d{1,5}\W", password) and "://" not in password)
    url = f"{scheme}://shop:{password}@db.example:5432/shop"
    assert hides(around.format(url))
    assert hides(around.format(f"{scheme}://shop:{quote(password)}@db.example/shop"))
    assert hides(f"GET /?to={quote(url, safe='')}&x=1")
    assert hides(json.dumps({"url": url, "mail": "a@b"}))
    assert hides(repr({"url": url, "mail": "a@b"}))


@given(passwords, surroundings)
def test_no_password_in_a_connection_string_survives(password: str, around: str):
    quoted = password.replace("\\", "\\\\").replace("'", "\\'")
    assert hides(around.format(f"host=db password='{quoted}' dbname=shop"))
    # Without quotes a blank and a name begin the next value, and quotes hide up to the next one.
    assume(not re.search(r"\s\w+\s?=", password) and password[0] not in "'\"\\ ")
    assert hides(around.format(f"host=db password={password} dbname=shop"))
    assert hides(around.format(f"dbname=shop password={password}"))


@given(passwords)
def test_http_credentials_are_redacted(password: str):
    login = base64.b64encode(f"shop:{password}".encode()).decode()
    for text in (f"Authorization: Basic {login}", f"sent Basic {login}, and got 401"):
        assert login not in redact_text(text)
    assert login not in redact_text(repr({"Authorization": f"Basic {login}"}))
    assert hides(f"GET /?access_token={quote(password, safe='')}&x=1")


def said_of(read: Callable[..., object], *arguments: object) -> str:
    """Return what is said of the place, or of the mistake."""
    try:
        return str(getattr(read(*arguments), "where", ""))
    except ConfigError as error:
        return "".join(traceback.format_exception_only(error)) + str(
            "" if error.__suppress_context__ else error.__context__
        )


@given(passwords)
def test_errors_about_a_connection_string_quote_no_password(password: str):
    assume("://" not in password)
    given = (
        (PostgreSQLSession, f"postgresql://shop:{password}@127.0.0.1/db"),
        (PostgreSQLSession, f"host=127.0.0.1 dbname=db password={password}"),
        (parameters_of_mysql, f"mysql://shop:{password}@127.0.0.1/db"),
        (Settings.load, {"schema_registry": f"shop:{password}@127.0.0.1"}, {}),
    )
    for read, *arguments in given:
        assert MARK not in said_of(read, *arguments), (read, arguments)


def test_an_at_sign_in_an_option_is_not_taken_for_credentials():
    azure = "postgresql://db:5432/shop?user=shop@db&sslmode=require"
    assert PostgreSQLSession(azure).where == "host=db port=5432 dbname=shop"
    assert parameters_of_mysql("mysql://shop:x@db/shop?ssl_ca=a@b")["ssl_ca"] == "a@b"


ORDINARY = [
    "https://registry.example:443/@scope/package",
    "see http://127.0.0.1:9464/ or write to a@b.example",
    "http://h:8080/users/a@b, kafka://a:9092,b:9092 and a@b",
    '{"broker":"kafka://h:9092","mail":"a@b"}',
    "git+ssh://git@github.com:org/repo@v1",
    "Access denied for user 'shop'@'localhost' (using password: YES)",
    "needs a bearer token, or basic authentication. Basic HTTP is enough",
    "the password of shop is wrong, its token expired",
    "written as postgresql://user@host/dbname",
    "host=db port=5432 dbname=shop user=shop",
]


@given(st.lists(st.sampled_from(ORDINARY) | st.text("ab1 .,'\"()-_\n", max_size=20), max_size=5))
@example(ORDINARY)
def test_texts_without_secrets_stay_as_they_are(parts: list[str]):
    text = "\n".join(parts)
    assert redact_text(text) == text
