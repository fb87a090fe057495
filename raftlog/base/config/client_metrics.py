"""The configs of a subscription to client metrics (KIP-714).

A subscription says which clients push which metrics, and how often. The error messages are Kafka's.
Patterns are RE2 regular expressions, which match in linear time. Their syntax is nearly the same as
Java's.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from msgspec import Struct

from raftlog.base.config.types import ConfigKey, ConfigType
from raftlog.base.errors import InvalidConfig, InvalidRequest
from raftlog.base.text.linear_regex import name_matcher

ALL_METRICS: Final = "*"
INTERVAL_MS_DEFAULT: Final = 300_000
INTERVAL_MS_MIN: Final = 100
INTERVAL_MS_MAX: Final = 3_600_000
PATTERN_CHARACTERS_MAX: Final = 1024

MATCHED_ATTRIBUTES: Final = frozenset(
    {
        "client_instance_id",
        "client_id",
        "client_software_name",
        "client_software_version",
        "client_source_address",
        "client_source_port",
    }
)

KEYS: Final[Mapping[str, ConfigKey]] = {
    key.name: key
    for key in (
        ConfigKey(
            name="metrics",
            type=ConfigType.LIST,
            default=(),
            doc="The prefixes of the metrics that clients push. *: all.",
        ),
        ConfigKey(
            name="interval.ms",
            type=ConfigType.INT,
            default=INTERVAL_MS_DEFAULT,
            doc="The time between two pushes of a client.",
        ),
        ConfigKey(
            name="match",
            type=ConfigType.LIST,
            default=(),
            doc=(
                "A client pushes metrics only if it matches all of these patterns: "
                "attribute=pattern, comma-separated."
            ),
        ),
    )
}


class ClientMetricsConfig(Struct, frozen=True):
    """One subscription.

    `metrics` has prefixes of metric names. `patterns` has pairs of a client attribute and the
    function that matches its value.
    """

    metrics: tuple[str, ...]
    interval_ms: int
    patterns: tuple[tuple[str, Callable[[str], bool]], ...]

    @classmethod
    def parse(cls, values: Mapping[str, str]) -> ClientMetricsConfig:
        """Return the subscription with these configs.

        Raises InvalidRequest for an unknown name or an interval out of range, and InvalidConfig for
        any other bad value.
        """
        for name in values:
            if name not in KEYS:
                raise InvalidRequest(f"Unknown client metrics configuration: {name}")
        parsed = {
            name: key.parse(values[name]) if name in values else key.default
            for name, key in KEYS.items()
        }
        interval_ms = parsed["interval.ms"]
        if not INTERVAL_MS_MIN <= interval_ms <= INTERVAL_MS_MAX:
            limits = f"between {INTERVAL_MS_MIN} and {INTERVAL_MS_MAX} (1 hour)"
            raise InvalidRequest(
                f"Invalid value {interval_ms} for interval.ms, interval must be {limits}"
            )
        # If an attribute has several patterns, the last one applies.
        patterns = dict(map(_pattern, parsed["match"]))
        return cls(parsed["metrics"], interval_ms, tuple(patterns.items()))

    def matches(self, attributes: Mapping[str, str]) -> bool:
        """True if the subscription applies to a client with these attributes."""
        return all(
            name in attributes and is_match(attributes[name]) for name, is_match in self.patterns
        )


def _pattern(text: str) -> tuple[str, Callable[[str], bool]]:
    """Parse `attribute=pattern`. Raises InvalidConfig."""
    name, separator, expression = text.partition("=")
    name = name.strip()
    expression = expression.strip()
    if (
        not separator
        or not expression
        or "=" in expression
        or name not in MATCHED_ATTRIBUTES
        or len(text) > PATTERN_CHARACTERS_MAX
    ):
        raise InvalidConfig(f"Illegal client matching pattern: {text}")
    try:
        return name, name_matcher(expression)
    except ValueError:
        raise InvalidConfig(f"Illegal client matching pattern: {text}") from None
