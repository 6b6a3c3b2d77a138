"""Removes secrets from logged or displayed data, by option name and by patterns in text.

This module prefers to hide too much, because more people read a log than a configuration file. A
value is hidden whenever its name suggests a secret, even a harmless value such as
``sasl.mechanism``. A password may contain spaces and all usual separators. So if it is unclear
where a password ends, the longest possible match is hidden.

The functions are pure and never raise. Their running time grows with the length of the text.
"""

from __future__ import annotations

import binascii
import re
from collections.abc import Mapping
from typing import cast

HIDDEN = "***"
"""The placeholder that replaces a secret."""

_DEPTH_MAX = 6
"""The maximum nesting depth of the search for secrets.

Containers at this depth are hidden entirely.
"""

_SECRET_NAME_PATTERN = (
    r"password|passwd|passphrase|authorization|secret|token|sasl|ssl[._-]?key|api[._-]?key"  # noqa: S105 - names, not a secret
    r"|credential|auth[._-]user[._-]info"
)
_SECRET_NAME = re.compile(_SECRET_NAME_PATTERN, re.IGNORECASE)
_STEMS = ("api", "auth", "credential", "passphrase", "passw", "sasl", "secret", "ssl", "token")
"""Substrings for a quick pre-check of whether a text may contain a secret option.

Every secret option name contains at least one of these substrings.
"""

_LOGIN = re.compile(
    # A user's name may have an @ itself, as in shop@server:password@host.
    r"(?:://[^\s/?#:@]*(?:@[^\s/?#:@]*(?=:[^\s/?#@]*@))?:)|%3A%2F%2F[^\s/?#:@]*?%3A",
    re.IGNORECASE,
)
"""Matches the ``://user:`` part of a URL, which precedes a password.

It also matches ``://host:`` before a port, and the percent-encoded form of both.
"""
_NEXT_URL = re.compile(r"://|%3A%2F%2F|\n", re.IGNORECASE)
_ENCODED = re.compile(r"""[^\s&'"]*""")
_PORT = re.compile(r"""\d{1,5}(?:[^\w\s@'"\\][^\s@'"\\]*)?\\?(?=[\s'"]|$)""")
_WEB_PORT = re.compile(r"\d{1,5}(?=[/?#])")
_UNTIL_QUOTE = {
    quote: re.compile(rf"(?:[^{quote}\\]|\\.)*{quote}", re.DOTALL) for quote in ("'", '"')
}
_SCHEME_CHARS = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789+.-:_"

_AUTHORIZATION = re.compile(
    r"""(?:authorization["']?\s*[:=]\s*["']?[\w-]+|\b(?P<scheme>bearer|basic))"""
    r"""\s+(?P<value>[^\s,;"']+)""",
    re.IGNORECASE,
)
_WORD = re.compile(r"[a-z]{1,15}\W*")
_CUT_LOGIN = re.compile(r"\w+://[^/?#]*:[^/?#]*(?:[/#][^?]*@|[^?]*\?[^=]*@)")
"""Matches a URL whose password seems to contain an unescaped ``/``, ``?`` or ``#``.

Such a URL has an @ after its apparent host, as in ``db://user:pa/ss@host``. An @ in a query
parameter, such as ``?user=shop@server``, does not match.
"""
_MARKS = r"[\"'`\xab\xbb\u2018-\u201f\u2039\u203a]"
"""A regex character class of quotation marks, including those of non-English messages."""
_QUOTATION = re.compile(f"{_MARKS}.*{_MARKS}", re.DOTALL)
_JWT = re.compile(r"(?<![\w-])eyJ[\w-]++\.eyJ[\w-]++\.[\w-]*")
_PRIVATE_KEY = re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END[^\n]*|\Z)", re.DOTALL)

# Bounded repetitions, because texts may quote records of a megabyte without a space.
_NAME_SUFFIX = r"""[\w.-]{0,64}\\?["']?\s*(?:=|%3D|:(?!//))(?!\s*(?:YES|NO)\))\s*"""
"""Matches the rest of an option name after a word like ``password``, plus ``=`` or ``:``.

It does not match MySQL's error text "(using password: YES)", which contains no secret.
"""
_QUOTED = r""""(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|\\"[^"]*"|["'].*"""
_ASSIGNMENT = re.compile(
    rf"""(?P<name>(?:{_SECRET_NAME_PATTERN}){_NAME_SUFFIX})(?:{_QUOTED}"""
    r"""|(?:[^\s,;&})\]]|[,;&})\]](?![\s,;&})\]"':.]|$|[\w.-]{1,64}["']?\s?[=:]))+)""",
    re.IGNORECASE,
)
_CONNECTION_STRING = re.compile(r"\b(?:host|hostaddr|port|dbname|user)\s?=", re.IGNORECASE)
_DSN_PASSWORD = re.compile(
    rf"(?P<name>passw{_NAME_SUFFIX})(?:{_QUOTED}|\S.*?(?=\s\w{{1,64}}\s?=|$))",
    re.IGNORECASE | re.MULTILINE,
)


def is_secret_name(name: str) -> bool:
    """Return whether an option, key or variable of this name holds a secret."""
    return _SECRET_NAME.search(name) is not None


def redact_text(text: str) -> str:
    """Hide private keys, JWTs, URL passwords, HTTP credentials and secret options."""
    if "PRIVATE KEY" in text:
        text = _PRIVATE_KEY.sub(HIDDEN, text)
    if ".eyJ" in text:
        text = _JWT.sub(HIDDEN, text)
    if "@" in text or "%40" in text:
        text = _redact_url_passwords(text)
    lowered = text.lower()
    if "authorization" in lowered or "basic" in lowered or "bearer" in lowered:
        text = _AUTHORIZATION.sub(_redact_authorization, text)
    if any(stem in lowered for stem in _STEMS):
        if _CONNECTION_STRING.search(text):
            text = _DSN_PASSWORD.sub(rf"\g<name>{HIDDEN}", text)
        text = _ASSIGNMENT.sub(rf"\g<name>{HIDDEN}", text)
    return text


def redact_quoted_text(text: str) -> str:
    """Hide all quoted text in a parser's error message.

    The parser may have quoted a part of the password in a connection string (DSN).
    """
    return _QUOTATION.sub(HIDDEN, text)


def has_unescaped_url_credentials(url: str) -> bool:
    """Return whether a URL's user name or password contains an unescaped /, ? or #.

    A program would misparse such a URL, and could print part of the password in an error message.
    """
    return _CUT_LOGIN.match(url) is not None


def _redact_url_passwords(text: str) -> str:
    """Hide the password in every URL of the form ``scheme://user:password@host``."""
    pieces: list[str] = []
    copied = 0
    for login in _LOGIN.finditer(text):
        begin = login.end()
        end = _find_password_end(text, login)
        if end > begin:
            pieces += [text[copied:begin], HIDDEN]
            copied = end
    return "".join([*pieces, text[copied:]])


def _find_password_end(text: str, login: re.Match[str]) -> int:
    """Return the index of the @ that ends a URL's password, or -1 if there is none.

    ``login`` is the match of the URL's ``://user:`` part in ``text``.
    """
    begin = login.end()
    further = _NEXT_URL.search(text, begin)
    limit = len(text) if further is None else further.start()
    if login[0].startswith("%"):
        encoded = _ENCODED.match(text, begin, limit)
        return -1 if encoded is None else text.rfind("%40", begin, encoded.end())
    before = text[max(0, login.start() - 40) : login.start()]
    is_web = before.lower().endswith(("http", "https"))
    if _PORT.match(text, begin, limit) or (is_web and _WEB_PORT.match(text, begin, limit)):
        return -1
    quoted = _UNTIL_QUOTE.get(before.rstrip(_SCHEME_CHARS)[-1:])
    closed = None if quoted is None else quoted.match(text, begin, limit)
    found = -1 if closed is None else text.rfind("@", begin, closed.end())
    if found < 0:
        found = text.rfind("@", begin, limit)
    while found >= 0 and text[found + 1 : found + 2] in {"'", '"', " "}:
        found = text.rfind("@", begin, found)
    return found


def _redact_authorization(found: re.Match[str]) -> str:
    """Return a matched HTTP Authorization value with its credentials hidden.

    A match that is ordinary prose, such as "basic settings", is returned unchanged.
    """
    value = found["value"]
    if str(found["scheme"]).lower() == "basic":
        is_login = b":" in _try_decode_base64(value)
    else:
        is_login = _WORD.fullmatch(value) is None
    return found[0][: -len(value)] + HIDDEN if is_login else found[0]


def _try_decode_base64(value: str) -> bytes:
    try:
        return binascii.a2b_base64(value.encode() + b"==")
    except binascii.Error, UnicodeEncodeError:
        return b""


def redact(value: object, depth: int = 0) -> object:
    """Return ``value`` with the secrets hidden, also in nested mappings and sequences.

    A container nested `_DEPTH_MAX` levels deep is hidden entirely.
    """
    if value is None or isinstance(value, bool | int | float):
        return value
    if isinstance(value, str | bytes):
        return redact_text(value if isinstance(value, str) else value.decode("utf-8", "replace"))
    if depth >= _DEPTH_MAX:
        return HIDDEN
    if isinstance(value, Mapping):
        items = cast("Mapping[object, object]", value).items()
        return {
            str(key): HIDDEN if is_secret_name(str(key)) else redact(each, depth + 1)
            for key, each in items
        }
    if isinstance(value, list | tuple | set | frozenset):
        return [redact(each, depth + 1) for each in cast("list[object]", value)]
    return redact_text(str(value))
