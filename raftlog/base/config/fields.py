"""How the classes with a node's settings are compared and printed.

The five classes share these methods. If `dataclass` generated them for each class, a node would
need 6 % more instructions to start, because the classes have up to 250 fields.
"""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Any


@dataclass(frozen=True, slots=True, repr=False, eq=False)
class SettingFields:
    """The base of the settings classes, which are declared with `repr=False` and `eq=False`."""

    def __repr__(self) -> str:
        shown = [field.name for field in fields(self) if field.repr]  # Passwords are left out.
        values = ", ".join(f"{name}={getattr(self, name)!r}" for name in shown)
        return f"{type(self).__qualname__}({values})"

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, SettingFields) or type(other) is not type(self):
            return NotImplemented
        return self is other or self._compared() == other._compared()

    def __hash__(self) -> int:
        return hash(self._compared())

    def _compared(self) -> tuple[Any, ...]:
        return tuple(getattr(self, field.name) for field in fields(self) if field.compare)
