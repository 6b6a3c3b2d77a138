"""Decodes the binary decimals of Avro and Kafka Connect, without the registry extra."""

from __future__ import annotations

from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal
from typing import Final

from onceflow.limits import AVRO_DECIMAL_BYTES_MAX

_EXACT: Final = Context(prec=MAX_PREC, Emax=MAX_EMAX, Emin=MIN_EMIN)


def decode_decimal(digits: bytes, scale: int) -> Decimal:
    """Decode a decimal without rounding, even if it exceeds the schema's precision."""
    if len(digits) > AVRO_DECIMAL_BYTES_MAX:
        raise ValueError(
            f"a decimal has {len(digits):,} bytes; the limit is {AVRO_DECIMAL_BYTES_MAX:,}"
        )
    return Decimal(int.from_bytes(digits, "big", signed=True)).scaleb(-scale, _EXACT)
