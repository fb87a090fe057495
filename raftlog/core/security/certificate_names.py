"""Turns the name in a client's certificate, such as `CN=alice,O=Example`, into a user by
`ssl.principal.mapping.rules`.

Source: KIP-371.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from raftlog.errors import ConfigError

_RULE: Final = re.compile(
    r"\s*(?:(DEFAULT)|RULE:((?:\\.|[^\\/])*)/((?:\\.|[^\\/])*)/([LU]?))\s*(?:,|$)"
)
# In a replacement: an escaped character, or a group.
_SPECIAL: Final = re.compile(r"\\(.)|\$(\d+)")


class _Rule(NamedTuple):
    pattern: re.Pattern[str]
    replacement: str
    case: str


class CertificateNames:
    """The rules of one listener, in their order."""

    def __init__(self, text: str) -> None:
        """Raises ConfigError."""
        self._rules: list[_Rule | None] = []  # None: the whole name.
        position = 0
        while position < len(text):
            found = _RULE.match(text, position)
            if found is None:
                raise ConfigError(
                    "ssl.principal.mapping.rules: "
                    f"{text[position:]!r} is neither DEFAULT nor RULE:pattern/replacement/[LU]"
                )
            position = found.end()
            self._rules.append(None if found[1] else _rule(found[2], found[3], found[4]))

    def user(self, name: str) -> str | None:
        """Return the user by the first rule that matches the whole name, or None."""
        for rule in self._rules:
            if rule is None:
                return name
            if rule.pattern.fullmatch(name):
                user = rule.pattern.sub(rule.replacement, name)
                return {"L": user.lower(), "U": user.upper()}.get(rule.case, user)
        return None


def _rule(pattern: str, replacement: str, case: str) -> _Rule:
    try:
        compiled = re.compile(pattern)
    except re.error as error:
        raise ConfigError(
            f"ssl.principal.mapping.rules: {pattern!r} is not a regular expression: {error}"
        ) from None
    return _Rule(
        compiled, _SPECIAL.sub(lambda found: _in_python(found, compiled.groups), replacement), case
    )


def _in_python(found: re.Match[str], groups: int) -> str:
    """Turn a part of a replacement into Python's syntax.

    `$4` stays as it is if the pattern has no group 4.
    """
    if found[1]:
        return found[1].replace("\\", "\\\\")
    return f"\\g<{found[2]}>" if int(found[2]) <= groups else found[0]
