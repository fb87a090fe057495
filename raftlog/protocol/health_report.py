"""A broker's report to `raftlog doctor` about what keeps it from working.

The report is JSON in a read-only broker config, which DescribeConfigs returns only to a request
that names it. Kafka and earlier releases leave unknown names out of their response.
"""

from __future__ import annotations

from typing import Final

import msgspec

CONFIG_NAME: Final = "raftlog.health"
# With these limits, the report fits into a string of Kafka's protocol.
LEADERS_MAX: Final = 50
ERROR_CHARACTERS_MAX: Final = 100
UNCLEANABLE_MAX: Final = 50


class HungDisk(msgspec.Struct, frozen=True):
    """A log directory that hangs, and for how long its oldest operation has waited."""

    directory: str
    waited_ms: int


class HealthReport(msgspec.Struct, frozen=True):
    """The problems of one broker.

    `unreachable_leaders` has the last error of each broker from which this one can't fetch.
    """

    hung_disk: HungDisk | None = None
    unreachable_leaders: dict[int, str] = {}
    uncleanable: tuple[str, ...] = ()  # The first partitions that the cleaner can't compact.
    uncleanable_count: int = 0
    release: str = ""  # What `raftlog --version` prints. Brokers before 0.2.0 leave it out.

    def format(self) -> str:
        leaders = sorted(self.unreachable_leaders.items())[:LEADERS_MAX]
        errors = {node_id: error[:ERROR_CHARACTERS_MAX] for node_id, error in leaders}
        short = msgspec.structs.replace(
            self, unreachable_leaders=errors, uncleanable=self.uncleanable[:UNCLEANABLE_MAX]
        )
        return msgspec.json.encode(short).decode()

    @classmethod
    def parse(cls, text: str) -> HealthReport:
        """Parse the JSON that `format` returns. Raises ValueError."""
        try:
            return msgspec.json.decode(text, type=cls)
        except msgspec.DecodeError as error:
            raise ValueError(str(error)) from None
