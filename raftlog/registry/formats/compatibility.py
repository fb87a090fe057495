"""PURE.

The compatibility levels: which versions a new one is compared with, and who must be able to read
whose data.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum

from raftlog.registry.formats import ParsedSchema


class Level(Enum):
    """`BACKWARD`: the new schema reads data of the newest version.

    `FORWARD`: the newest version reads data of the new schema.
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
        """True if all versions count."""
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
    """Return why a new schema breaks the level, with the version that it breaks it with.

    `older` are the versions with their numbers, the oldest first. They are parsed only if they
    count.
    """
    if level is Level.NONE:
        return []
    for version, parse in reversed(older if level.is_transitive else older[-1:]):
        before = parse()
        if type(before) is not type(new):
            found = ["the schemas have different formats"]
        else:
            found = [
                *(
                    f"new schema can't read data of the old one: {problem}"
                    for problem in (new.problems_reading(before) if level.is_backward else ())
                ),
                *(
                    f"old schema can't read data of the new one: {problem}"
                    for problem in (before.problems_reading(new) if level.is_forward else ())
                ),
            ]
        if found:
            return [
                *found,
                f"{{oldSchemaVersion: {version}}}",
                f"{{compatibility: '{level.value}'}}",
            ]
    return []
