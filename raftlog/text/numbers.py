"""Numbers, and configs whose names say their unit, such as `retention.ms=7d`.

What is certain is accepted. `1,000` may be 1 in some countries, and `10MB` has two meanings, so
these are refused with advice. Each function raises ValueError, whose message goes on after the name
of the value.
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
    """Return a number without blanks around it and without marks between the thousands.

    Any other text stays as it is.
    """
    trimmed = text.strip()
    if re.fullmatch(_GROUPS, trimmed):
        return trimmed.replace(",", "").replace("_", "")
    found = re.fullmatch(_ONE_COMMA, trimmed)
    if found is not None:
        whole = f"{found[1]}{found[2]} or " if len(found[2]) == 3 else ""
        raise ValueError(f"{text!r} has a comma: write {whole}{float(f'{found[1]}.{found[2]}'):g}")
    return trimmed


def parse_size(text: str) -> int:
    """Return the bytes of `4096`, `64KiB` or `1.5 GiB`."""
    number = plain_number(text)
    found = re.fullmatch(_SIZE, number)
    if found is None or len(number) > NUMBER_LENGTH_MAX:
        raise ValueError(f"{text!r} is not a number of bytes, such as 1048576 or 1MiB")
    amount = float(found[1])
    power = _POWERS[found[2].upper()]
    binary = bool(found[3])
    if power and not binary:
        unit = found[2].upper()
        raise ValueError(
            f"{text!r} may be {amount * 1000**power:.0f} or {amount * 1024**power:.0f} bytes: "
            f"write the number, or {found[1]}{unit}iB"
        )
    return round(amount * 1024**power) if power else int(found[1].partition(".")[0])


def config_value(name: str, text: str) -> str:
    """Return the value of a config as Kafka expects it, in the unit that the config's name ends
    with.

    Values without a unit stay as they are.
    """
    unit = _TIME_UNITS.get(name.rpartition(".")[2])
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
        raise ValueError(f"{text!r} is not a whole number of {name.rpartition('.')[2]}")
    return str(total)
