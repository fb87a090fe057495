"""A broker's report to `raftlog doctor` about the records that it has set aside.

The report is JSON in a read-only broker config, which DescribeConfigs returns only to a request
that names it. Kafka and earlier releases leave unknown names out of their response.
"""

from __future__ import annotations

from typing import Final

import msgspec

from raftlog.base.protocol.json_report import BYTES_MAX, JsonReport

CONFIG_NAME: Final = "raftlog.set.aside"
RESTORED_MAX: Final = 20


class Kept(msgspec.Struct, frozen=True):
    """A directory with records that are not restored yet."""

    path: str
    topic: str
    partition: int
    size_bytes: int
    reason: str


class Waiting(msgspec.Struct, frozen=True):
    """A replica that stays offline because its records can't be set aside."""

    topic: str
    partition: int
    error: str


class StrayLog(msgspec.Struct, frozen=True):
    """The directory of a log that the broker does not host any more."""

    path: str
    size_bytes: int


class CutTail(msgspec.Struct, frozen=True):
    """A file with intact records that followed a bad batch, and that the partition lacks."""

    path: str
    topic: str
    partition: int


class AsideReport(JsonReport, frozen=True):
    """What one broker has set aside. `left_out` counts the directories that did not fit."""

    kept: tuple[Kept, ...] = ()
    waiting: tuple[Waiting, ...] = ()
    left_out: int = 0
    strays: tuple[StrayLog, ...] = ()
    cut_tails: tuple[CutTail, ...] = ()
    restored: tuple[StrayLog, ...] = ()  # Their records are in a topic again.

    def format(self) -> str:
        """Return the JSON. The lists are halved until it fits, or until they have one item."""
        report = self
        # The restored ones matter least, so the first halving drops them.
        while len(text := msgspec.json.encode(report)) > BYTES_MAX:
            kept = report.kept[: (len(report.kept) + 1) // 2]
            waiting = report.waiting[: (len(report.waiting) + 1) // 2]
            strays = report.strays[: (len(report.strays) + 1) // 2]
            tails = report.cut_tails[: (len(report.cut_tails) + 1) // 2]
            report = AsideReport(
                kept, waiting, left_out=len(self.kept) - len(kept), strays=strays, cut_tails=tails
            )
            if max(len(kept), len(waiting), len(strays), len(tails)) <= 1:
                return msgspec.json.encode(report).decode()
        return text.decode()
