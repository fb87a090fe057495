"""A broker's report to `raftlog doctor` about the state of its archive.

The report is JSON in a read-only broker config, which DescribeConfigs returns only to a request
that names it. A broker without an archive leaves the config out, as Kafka and earlier releases do.
"""

from __future__ import annotations

from typing import Final

import msgspec

from raftlog.base.protocol.json_report import BYTES_MAX, JsonReport

CONFIG_NAME: Final = "raftlog.archive"
# Only between brokers. See node/core/archive/restore_point_steps.py.
RESTORE_POINT_CONFIG_PREFIX: Final = "raftlog.moment."
ITEMS_MAX: Final = 20  # In each list.
CHARACTERS_MAX: Final = 1000  # In the URL, and in each error.

# A broker logs one of these at a clean stop. The `raftlog down` of earlier releases looks for them.
LEFT_NOTHING: Final = "at this stop, nothing waits for the archive"
LEFT_SOMETHING: Final = "at this stop, the archive may lack"

# The kinds of problems. A reader treats an unknown one like OUTAGE.
OUTAGE: Final = "outage"
FULL: Final = "full"
CLAIM: Final = "claim"
REFUSED: Final = "refused"
DAMAGE: Final = "damage"
PARTITION: Final = "partition"
TOPIC: Final = "topic"
UNEXPECTED: Final = "unexpected"


class Problem(msgspec.Struct, frozen=True):
    """Work that has failed, and has not succeeded since."""

    kind: str
    work: str
    error: str


class Late(msgspec.Struct, frozen=True):
    """A partition whose records have waited for longer than the interval.

    `is_held` is True if only an open transaction keeps them back.
    """

    partition: str
    unarchived_ms: int
    is_held: bool = False
    is_age_known: bool = True  # Otherwise `unarchived_ms` is an estimate.


class Stray(msgspec.Struct, frozen=True):
    """The archived segments of a partition that have records which its log lacks.

    `key` is the object key of the first such segment.
    """

    partition: str
    count: int
    key: str


class Filling(msgspec.Struct, frozen=True):
    """How fast a log directory fills with records that it must keep because uploads are late."""

    path: str
    bytes_per_s: float


class ArchiveReport(JsonReport, frozen=True, kw_only=True):
    """The state of the archive, as one broker sees it.

    `unarchived_ms`, `late` and `strays` cover only the partitions that the broker leads. The worst
    cases come first. A restore point is a consistent state of the whole cluster.
    """

    url: str
    interval_ms: int
    is_read_only: bool = False
    unarchived_ms: int = 0
    state_behind_ms: int = 0  # For how long changes of topics, configs, ACLs and users have waited.
    moment_behind_ms: int = 0  # For how long changes have waited for a restore point.
    # What delays that restore point. Only the archive coordinator reports it.
    moment_holder: str = ""
    # False before the store has confirmed the claim, and while it refuses it.
    is_claimed: bool = True
    is_age_known: bool = True  # Otherwise the two times are estimates, and a restore may lack more.
    slowest: Late | None = None  # The partition that has waited longest, even if it is not late.
    late: tuple[Late, ...] = ()
    problems: tuple[Problem, ...] = ()
    strays: tuple[Stray, ...] = ()
    filling: tuple[Filling, ...] = ()

    def format(self) -> str:
        """Return the JSON. The lists are shortened until it fits into BYTES_MAX."""
        count = ITEMS_MAX
        problems = tuple(
            Problem(each.kind, each.work, each.error[:CHARACTERS_MAX]) for each in self.problems
        )
        while True:
            lists = {
                "late": self.late[:count],
                "problems": problems[:count],
                "strays": self.strays[:count],
                "filling": self.filling[:count],
            }
            text = msgspec.json.encode(
                msgspec.structs.replace(self, url=self.url[:CHARACTERS_MAX], **lists)
            )
            if len(text) <= BYTES_MAX:
                return text.decode()
            count //= 2
