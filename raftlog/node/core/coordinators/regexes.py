"""Regular expressions for names, in subscriptions and filters. Matching always takes linear time.

The syntax is that of RE2, as in Kafka. The length and the memory of an expression are limited.
Matching a million names still takes long, so call `matches` with a few at a time.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import Final

from raftlog.base.errors import InvalidRegularExpression
from raftlog.base.text.linear_regex import CACHED_MAX, name_matcher

LENGTH_MAX: Final = 4096


class NameRegex:
    """A compiled regular expression, which must match a whole name.

    `field` names the request field that the expression came from, for error messages.
    """

    def __init__(self, text: str, field: str) -> None:
        """Compile `text`. Raises InvalidRegularExpression."""
        if len(text) > LENGTH_MAX:
            raise InvalidRegularExpression(
                f"{field} of {len(text)} characters is longer than {LENGTH_MAX}."
            )
        try:
            self._is_match = name_matcher(text)
        except ValueError as error:
            raise InvalidRegularExpression(
                f"{field} `{text}` is not a valid regular expression: {error}."
            ) from error

    def matches(self, names: Iterable[str]) -> list[str]:
        return [name for name in names if self._is_match(name)]


@functools.lru_cache(CACHED_MAX)
def compile_regex(text: str, field: str = "SubscribedTopicRegex") -> NameRegex:
    """Return the compiled expression, from a cache. Raises InvalidRegularExpression."""
    return NameRegex(text, field)
