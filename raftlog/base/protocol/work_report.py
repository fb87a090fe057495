"""A broker's report to `raftlog doctor` about the workers of one group.

The report is JSON in a read-only config of the group, which DescribeConfigs returns only to a
request that names it. Kafka and earlier releases leave it out. Nothing of it is stored.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

import msgspec
from msgspec.structs import replace

from raftlog.base.protocol.json_report import JsonReport

CONFIG_NAME: Final = "raftlog.work"
# With these limits, the report fits into a string of Kafka's protocol.
TOPICS_MAX: Final = 14
EXCEPTION_CHARS_MAX: Final = 300


class Remark(StrEnum):
    """What only a worker knows about a job that has not failed. Workers send it: never change it.

    It takes the place of the exception in an acknowledgement. Other brokers ignore it there.
    """

    STORED = "stored for later"  # With an accept, which is then no success.
    PUT_OFF = "put off again"  # The same, after a `Retry` that was not in the job's first run.
    HANGS = "runs unusually long"  # With a renewal.


class Raised(msgspec.Struct, frozen=True):
    """A job whose handler has raised. `exception` is empty for a user who may not read the job."""

    partition: int
    offset: int
    exception: str = ""


class TopicWork(msgspec.Struct, frozen=True, omit_defaults=True):
    """The unfinished jobs of a topic. For ordered workers, only `raised` is known."""

    topic: str
    jobs: int = 0
    running: int = 0  # With a worker.
    waiting: int = 0  # In their back-off.
    # The longest time since a partition with jobs has ended one, or was fetched while none ran.
    still_ms: int = 0
    raised: Raised | None = None
    # Both are from the partition where they are worst.
    age_ms: int = 0  # The age of the oldest unfinished job, even if it is running.
    growing_ms: int = 0  # From the `Delay` of the jobs that no worker has taken yet.
    hung: tuple[int, int] | None = None  # The partition and offset of a job with `Remark.HANGS`.


class GroupWork(JsonReport, frozen=True):
    """A time is None if its event has not happened since the broker's start."""

    topics: tuple[TopicWork, ...] = ()
    ended_ago_ms: int | None = None
    longest_ms: int | None = None  # The longest time that a partition has needed for a success.
    left_ago_ms: int | None = None  # Since the group's last session here. 0 while it has one.
    is_planned_end: bool = False  # True if the worker of that session has ended on purpose.
    succeeded_ago_ms: int | None = None
    # Since the last success: the time from the first to the last `Remark.PUT_OFF`, and since then.
    put_off_for_ms: int = 0
    put_off_ago_ms: int | None = None

    def format(self) -> str:
        topics = sorted(
            self.topics,
            key=lambda each: (not (each.raised or each.hung), -each.still_ms - each.age_ms),
        )
        return msgspec.json.encode(replace(self, topics=tuple(topics[:TOPICS_MAX]))).decode()
