"""The result of a chaos run, and whether it has passed."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.system.processes import load_average

from .checking.histories import Anomaly, Verdict
from .expectations import ANOMALIES_OF_A_LOSS
from .program.verdict import ProgramVerdict
from .timeline import Timeline

OVERLOAD_PER_CORE: Final = 2.0  # Then each process waits for a core as long as it runs.


class Load(NamedTuple):
    """The load average of the machine."""

    average: float
    cores: int

    @classmethod
    def now(cls) -> Load | None:
        average = load_average()
        return None if average is None else cls(average, os.cpu_count() or 1)

    @property
    def is_overload(self) -> bool:
        return self.average >= OVERLOAD_PER_CORE * self.cores


@dataclass(slots=True)
class Outcome:
    verdict: Verdict
    timeline: Timeline
    problems: list[str]
    libraries: tuple[str, ...]
    history: Path
    unsure: int
    # Records that were read from followers. None if no client is in a rack.
    from_followers: int | None = None
    tuned: tuple[str, ...] = ()  # See `Options.tuned`.
    expects_loss: bool = False
    missed_limits: tuple[str, ...] = ()  # Those of the problems that are only about time.
    load: Load | None = None  # The highest at which a limit was missed.
    program: ProgramVerdict | None = None

    @property
    def unexpected_anomalies(self) -> list[Anomaly]:
        has_lost_on_purpose = self.expects_loss and self.verdict.acks_all.lost > 0
        expected = ANOMALIES_OF_A_LOSS if has_lost_on_purpose else ()
        return [anomaly for anomaly in self.verdict.anomalies if anomaly.kind not in expected]

    @property
    def passed(self) -> bool:
        has_bad_records = self.program is not None and self.program.failure is not None
        return not self.unexpected_anomalies and not self.problems and not has_bad_records
