"""What a config is: its name, type, default and valid values.

The error messages are Kafka's, because administrators' tools show them.
"""

from __future__ import annotations

import dataclasses
import enum
import re
from collections.abc import Callable
from typing import Any, Final

from msgspec import Struct

from raftlog.base.errors import InvalidConfig
from raftlog.base.text.lists import OF_PATHS, join_list, split_paths
from raftlog.base.text.passwords import without_passwords

REQUIRED: Final = object()  # The default of a config that has none.

_INTEGER: Final = re.compile(r"[+-]?[0-9]+")
_DECIMAL: Final = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?")


class ConfigType(enum.IntEnum):
    """Kafka's types, with their codes in DescribeConfigs (KIP-569)."""

    BOOLEAN = 1
    STRING = 2
    INT = 3
    SHORT = 4
    LONG = 5
    DOUBLE = 6
    LIST = 7
    CLASS = 8
    PASSWORD = 9


# The annotations for settings of the types LONG and SHORT. A plain `int` means INT.
type Long = int
type Short = int

BITS: Final = {ConfigType.SHORT: 16, ConfigType.INT: 32, ConfigType.LONG: 64}


class UpdateMode(enum.Enum):
    """Whether a setting can be changed at run time (KIP-226).

    PER_BROKER allows a value for each broker. CLUSTER_WIDE also allows one value for all brokers.
    """

    READ_ONLY = "read-only"
    PER_BROKER = "per-broker"
    CLUSTER_WIDE = "cluster-wide"


class ConfigKey(Struct, frozen=True, kw_only=True):
    """One config.

    `minimum` and `maximum` are inclusive. `check` returns what is wrong with a value, or None.

    `one_of` has the valid values of a STRING, or of the elements of a LIST, which must then be
    unique. With `any_case`, a STRING may be written in upper case.
    """

    name: str
    type: ConfigType
    doc: str
    default: Any = REQUIRED
    minimum: float | None = None
    maximum: float | None = None
    one_of: tuple[str, ...] | None = None
    any_case: bool = False
    check: Callable[[Any], str | None] | None = None

    @property
    def is_sensitive(self) -> bool:
        return self.type is ConfigType.PASSWORD

    def parse(self, text: str) -> Any:
        """Return the value as a bool, str, int, float or tuple of str.

        An empty string gives None if the config is a string whose default is None. Raises
        InvalidConfig.
        """
        value = self._typed(text)
        problem = None if value is None else self._problem(value)
        if problem is not None:
            raise self._invalid(text, problem)
        return value

    def _typed(self, text: str) -> Any:
        trimmed = text.strip()
        if self.type is ConfigType.BOOLEAN:
            if trimmed.lower() not in ("true", "false"):
                raise self._invalid(text, "Expected value to be either true or false")
            return trimmed.lower() == "true"
        if self.name in OF_PATHS:
            return tuple(split_paths(text))
        if self.type is ConfigType.LIST:
            parts = tuple(part.strip() for part in trimmed.split(",")) if trimmed else ()
            return parts if self.one_of is not None else tuple(filter(None, parts))
        if self.type is ConfigType.DOUBLE:
            if not _DECIMAL.fullmatch(trimmed):
                raise self._invalid(text, "Not a number of type DOUBLE")
            return float(trimmed)
        if self.type in BITS:
            return self._integer(text, trimmed)
        if self.any_case:
            trimmed = trimmed.lower()
        return trimmed if trimmed or self.default is not None else None

    def _integer(self, text: str, trimmed: str) -> int:
        bound = 2 ** (BITS[self.type] - 1)
        # Check the length before `int`, which takes quadratic time for a very long string.
        if (
            not _INTEGER.fullmatch(trimmed)
            or len(trimmed) > len(str(2**64))
            or not -bound <= int(trimmed) < bound
        ):
            raise self._invalid(text, f"Not a number of type {self.type.name}")
        return int(trimmed)

    def _problem(self, value: Any) -> str | None:
        if self.minimum is not None and value < self.minimum:
            return f"Value must be at least {self.minimum}"
        if self.maximum is not None and value > self.maximum:
            return f"Value must be no more than {self.maximum}"
        if self.one_of is not None:
            values = value if self.type is ConfigType.LIST else (value,)
            if any(each not in self.one_of for each in values):
                return f"String must be one of: {', '.join(self.one_of)}"
            if len(set(values)) != len(values):
                return "Values must not be duplicated"
        return None if self.check is None else self.check(value)

    def _invalid(self, text: str, problem: str) -> InvalidConfig:
        shown = "[hidden]" if self.is_sensitive else without_passwords(text)
        return InvalidConfig(f"Invalid value {shown} for configuration {self.name}: {problem}")


class SettingKey(ConfigKey, frozen=True, kw_only=True):
    """A setting of a node, and its field in Settings."""

    field: str
    mode: UpdateMode


def text_of(value: Any) -> str | None:
    """Return a value as Kafka writes it. None if it is not set."""
    if value is None:
        return None
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, tuple):
        return join_list(value)
    return str(value)


def setting(
    default: Any = dataclasses.MISSING,
    doc: str = "",
    mode: UpdateMode = UpdateMode.READ_ONLY,
    *,
    type: ConfigType | None = None,
    minimum: float | None = None,
    maximum: float | None = None,
    one_of: tuple[str, ...] | None = None,
    any_case: bool = False,
    check: Callable[[Any], str | None] | None = None,
) -> Any:
    """Declare a field of `Settings`. Its annotation gives the type, unless `type` is given.

    If `mode` is not READ_ONLY, all code that uses the setting must apply changes at run time.
    """
    validation = {
        "minimum": minimum,
        "maximum": maximum,
        "one_of": one_of,
        "any_case": any_case,
        "check": check,
    }
    return dataclasses.field(
        default=default,
        repr=type is not ConfigType.PASSWORD,
        metadata={"doc": doc, "type": type, "mode": mode, **validation},
    )
