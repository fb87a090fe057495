"""Maps the name in a client's certificate to a user, by `ssl.principal.mapping.rules`.

The name is a distinguished name such as `CN=alice,O=Example`.

Source: KIP-371.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from raftlog.base.errors import ConfigError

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
        """Parse the rules. Raises ConfigError."""
        self._rules: list[_Rule | None] = []  # None is DEFAULT, which keeps the whole name.
        position = 0
        while position < len(text):
            found = _RULE.match(text, position)
            if found is None:
                raise ConfigError(
                    "ssl.principal.mapping.rules: "
                    f"{text[position:]!r} is neither DEFAULT nor RULE:pattern/replacement/[LU]"
                )
            position = found.end()
            default, pattern, replacement, case = found.groups()
            self._rules.append(None if default else _rule(pattern, replacement, case))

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
    template = _SPECIAL.sub(lambda found: _in_python(found, compiled.groups), replacement)
    return _Rule(compiled, template, case)


def _in_python(found: re.Match[str], groups: int) -> str:
    """Turn a part of a replacement into Python's syntax.

    `$4` stays as it is if the pattern has no group 4.
    """
    escaped, number = found.groups()
    if escaped:
        return escaped.replace("\\", "\\\\")
    return f"\\g<{number}>" if int(number) <= groups else found.group()
