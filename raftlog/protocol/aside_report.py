"""How a broker tells `raftlog doctor` what it has set aside: as JSON in a read-only broker config
of DescribeConfigs.

It is answered only to a request that names it. Kafka and earlier releases leave unknown names out
of their response.
"""

from __future__ import annotations

from typing import Final

import msgspec

CONFIG_NAME: Final = "raftlog.set.aside"
BYTES_MAX: Final = 32_767  # The longest string in Kafka's protocol.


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


class AsideReport(msgspec.Struct, frozen=True):
    """`left_out` counts the directories that did not fit."""

    kept: tuple[Kept, ...] = ()
    waiting: tuple[Waiting, ...] = ()
    left_out: int = 0

    def format(self) -> str:
        report = self
        while len(text := msgspec.json.encode(report)) > BYTES_MAX:
            kept = report.kept[: (len(report.kept) + 1) // 2]
            report = AsideReport(
                kept, report.waiting[: (len(report.waiting) + 1) // 2], len(self.kept) - len(kept)
            )
            if len(kept) <= 1 and len(report.waiting) <= 1:
                return msgspec.json.encode(report).decode()
        return text.decode()

    @classmethod
    def parse(cls, text: str) -> AsideReport:
        """Raises ValueError."""
        try:
            return msgspec.json.decode(text, type=cls)
        except msgspec.DecodeError as error:
            raise ValueError(str(error)) from None
