"""The answer of a runner that was asked to read its file again."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from .outcomes import Outcome

# A runner waits this long for its new processes. With a slow stop, that is within systemd's 90 s.
OUTCOME_S_MAX: Final = 45.0


@dataclass
class Reload:
    """The answer of a runner. If it has an `error`, nothing has changed."""

    started: list[str] = field(default_factory=list)
    restarted: list[str] = field(default_factory=list)
    stopped: list[str] = field(default_factory=list)
    unchanged: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    # Of each job that was started or restarted.
    outcomes: dict[str, Outcome] = field(default_factory=dict)
    error: str | None = None
