"""PURE. The compatibility levels: which versions a new one is compared with, and how."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum

from raftlog.clients.registry.formats import ParsedSchema


class Level(Enum):
    """A compatibility level.

    `BACKWARD`: the new schema can read data of the newest version.
    `FORWARD`: the newest version can read data of the new schema.
    `FULL`: both.
    """

    NONE = "NONE"
    BACKWARD = "BACKWARD"
    BACKWARD_TRANSITIVE = "BACKWARD_TRANSITIVE"
    FORWARD = "FORWARD"
    FORWARD_TRANSITIVE = "FORWARD_TRANSITIVE"
    FULL = "FULL"
    FULL_TRANSITIVE = "FULL_TRANSITIVE"

    @property
    def is_transitive(self) -> bool:
        """True if a new schema is compared with all versions, not only with the newest."""
        return self.value.endswith("_TRANSITIVE")

    @property
    def is_backward(self) -> bool:
        return self.value.startswith(("BACKWARD", "FULL"))

    @property
    def is_forward(self) -> bool:
        return self.value.startswith(("FORWARD", "FULL"))


def problems(
    level: Level, new: ParsedSchema, older: Sequence[tuple[int, Callable[[], ParsedSchema]]]
) -> list[str]:
    """Return why a new schema violates the level, for the newest version that it conflicts with.

    `older` has the number of each version and a function that parses it, the oldest first. A
    version is parsed only if it is compared.
    """
    if level is Level.NONE:
        return []
    for version, parse in reversed(older if level.is_transitive else older[-1:]):
        before = parse()
        if type(before) is not type(new):
            found = ["the schemas have different formats"]
        else:
            found = []
            if level.is_backward:
                for problem in new.problems_reading(before):
                    found.append(f"new schema can't read data of the old one: {problem}")
            if level.is_forward:
                for problem in before.problems_reading(new):
                    found.append(f"old schema can't read data of the new one: {problem}")
        if found:
            return [
                *found,
                f"{{oldSchemaVersion: {version}}}",
                f"{{compatibility: '{level.value}'}}",
            ]
    return []
