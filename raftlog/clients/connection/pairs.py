"""Arguments of the form NAME=VALUE, from commands and from the console's forms."""

from __future__ import annotations

from collections.abc import Sequence

from .errors import InvalidArgument


def parse_pair(text: str, option: str) -> tuple[str, str]:
    """Split `name=value`. Raises InvalidArgument, whose message begins with `option`."""
    name, separator, value = text.partition("=")
    if not (separator and name.strip()):
        raise InvalidArgument(f"{option} {text!r} is not NAME=VALUE")
    return name, value


def parse_pairs(texts: Sequence[str] | None, option: str) -> dict[str, str]:
    """Return the values of several `name=value` by name, without spaces around them.

    Raises InvalidArgument.
    """
    pairs: dict[str, str] = {}
    for text in texts or ():
        name, value = (part.strip() for part in parse_pair(text, option))
        if name in pairs:
            raise InvalidArgument(f"{option} gives {name} twice")
        pairs[name] = value
    return pairs
