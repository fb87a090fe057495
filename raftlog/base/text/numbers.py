"""Numbers, and configs whose names say their unit, such as `retention.ms=7d`.

Only unambiguous input is accepted. `1,000` means 1 in some countries, and `10MB` has two meanings,
so these are refused with advice. Each function raises ValueError. The caller puts the name of the
value before its message.
"""

from __future__ import annotations

import re
from typing import Final

from .times import NUMBER_LENGTH_MAX, UNIT_MS, parse_duration

_GROUPS: Final = r"[+-]?[0-9]{1,3}(?:,[0-9]{3}){2,}|[+-]?[0-9]+(?:_[0-9]+)+"
_ONE_COMMA: Final = r"([+-]?[0-9]+),([0-9]+)"
_SIZE: Final = r"(?i)([0-9]+(?:\.[0-9]+)?) *([KMGT]?)(I?)B?"
_POWERS: Final = {"": 0, "K": 1, "M": 2, "G": 3, "T": 4}
_TIME_UNITS: Final = {"ms": "ms", "seconds": "s", "minutes": "m", "hours": "h"}


def plain_number(text: str) -> str:
    """Return a number without surrounding spaces and without thousands separators.

    Any other text stays as it is.
    """
    trimmed = text.strip()
    if re.fullmatch(_GROUPS, trimmed):
        return trimmed.replace(",", "").replace("_", "")
    found = re.fullmatch(_ONE_COMMA, trimmed)
    if found is not None:
        before, after = found.groups()
        as_thousands = f"{before}{after} or " if len(after) == 3 else ""
        as_fraction = float(f"{before}.{after}")
        raise ValueError(f"{text!r} has a comma: write {as_thousands}{as_fraction:g}")
    return trimmed


def parse_size(text: str) -> int:
    """Return the bytes of `4096`, `64KiB` or `1.5 GiB`."""
    number = plain_number(text)
    found = re.fullmatch(_SIZE, number)
    if found is None or len(number) > NUMBER_LENGTH_MAX:
        raise ValueError(f"{text!r} is not a number of bytes, such as 1048576 or 1MiB")
    digits, prefix, binary_marker = found.groups()
    unit = prefix.upper()
    amount = float(digits)
    power = _POWERS[unit]
    if not power:
        whole, _, _ = digits.partition(".")
        return int(whole)
    if not binary_marker:
        raise ValueError(
            f"{text!r} may be {amount * 1000**power:.0f} or {amount * 1024**power:.0f} bytes: "
            f"write the number, or {digits}{unit}iB"
        )
    size_bytes: float = amount * 1024**power
    return round(size_bytes)


def config_value(name: str, text: str) -> str:
    """Convert the value of a config to the unit that its name ends with, as Kafka expects.

    Values without a unit stay as they are.
    """
    if name.endswith("_rate"):  # A quota, which is shown as `10 MiB/s`.
        text = text.strip().removesuffix("/s")
    _, _, suffix = name.rpartition(".")
    unit = _TIME_UNITS.get(suffix)
    is_size = ".bytes" in name or "byte_rate" in name
    if unit is None and not is_size:
        return text
    number = plain_number(text)
    if not re.search("[A-Za-z]", number) or not number[0].isdigit():
        return number
    if unit is None:
        return str(parse_size(number))
    total, rest = divmod(parse_duration(number), UNIT_MS[unit])
    if rest:
        raise ValueError(f"{text!r} is not a whole number of {suffix}")
    return str(total)
