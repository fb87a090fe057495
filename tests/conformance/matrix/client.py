"""The operations that clients are tested with.

Arguments and results are plain values, so that a client may be a separate program.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Self

from .outcome import WAIT_S, Failure, NotOffered, wait_for

READ_COMMITTED: Final = "read_committed"
READ_UNCOMMITTED: Final = "read_uncommitted"


class Record(NamedTuple):
    """A record to send, or one that was read.

    A read record has all fields. The value None is a tombstone.
    """

    key: str | None
    value: str | None
    headers: tuple[tuple[str, str], ...] = ()
    partition: int | None = None
    timestamp_ms: int | None = None
    offset: int | None = None


class Place(NamedTuple):
    """A partition of a topic."""

    topic: str
    partition: int


@dataclass(frozen=True)
class Sending:
    """How to send records."""

    acks: str = "all"
    codec: str = "none"
    idempotent: bool = False
    pause_ms: int = 0  # After each record.
    linger_ms: int = 5
    timeout_ms: int = 60_000  # Delivery timeout.


@dataclass(frozen=True)
class Copying:
    """How to copy records from one topic to another in transactions."""

    source: str
    target: str
    count: int  # Records to copy.
    group: str
    transactional_id: str
    size: int = 10  # Records in a transaction, at most.
    aborts: bool = False  # Abort each transaction once and repeat it.
    pause_ms: int = 0  # After each transaction.


@dataclass(frozen=True)
class Shape:
    """The partitions of a new topic: `count` of them with three replicas each, or an assignment."""

    count: int = 1
    assignment: Sequence[Sequence[int]] = ()
    config: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Membership:
    """The subscription and settings of a group member.

    A topic that starts with ^ is a regular expression. `protocol` is "classic" (the default),
    "consumer" or "share". `strategies` are range, roundrobin, sticky and cooperative-sticky in
    order of preference, or uniform for the consumer protocol. Without any, the client or the
    coordinator chooses.
    """

    topics: Sequence[str]
    group: str
    strategies: Sequence[str] = ()
    instance: str = ""
    protocol: str = ""
    session_ms: int = 8000  # For classic members.
    isolation: str = READ_UNCOMMITTED

    @property
    def pattern(self) -> str:
        """The regular expression, or "" if topics are named."""
        return self.topics[0] if self.topics[0].startswith("^") else ""


class Refused(Exception):
    """The cluster refused the operation, or the client did on its behalf.

    The message is the client's.
    """


class Member:
    """A running group member that commits what it reads.

    Use it as a context manager, which closes it.

    `history` has every set of partitions it has owned.
    """

    def __init__(self) -> None:
        self.history: list[frozenset[Place]] = [frozenset()]
        self.values: list[str] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def assigned(self) -> frozenset[Place]:
        return self.history[-1]

    @property
    def partitions(self) -> set[int]:
        return {place.partition for place in self.assigned}

    def holds(self, places: Iterable[tuple[str, int]]) -> None:
        """Record a new set of partitions."""
        held = frozenset(Place(*place) for place in places)
        if held != self.assigned:
            self.history.append(held)

    def problem(self) -> str:
        """Return why the member stopped by itself, or ""."""
        return ""

    def close(self) -> None:
        """Stop the member cleanly, if it is running.

        A static member does not leave the group. Raises Failure.
        """
        raise NotImplementedError


class Client:
    """The operations of one client.

    They raise NotOffered if the client does not have them, and Refused if they are refused.
    """

    name = ""
    version = ""
    is_fetched = False  # True if `prepare` needs package registries.
    hashes_like_java = True  # True if keys go to the same partitions as with Java.
    reads_newer_subscriptions = True  # False if it can't decode those of librdkafka's members.
    # The compression types that it can read.
    codecs: tuple[str, ...] = ("gzip", "snappy", "lz4", "zstd")
    bootstrap_servers = ""

    def prepare(self, directory: Any) -> None:
        """Download and build what is needed in `directory`. Raises Skipped."""

    def start(self, bootstrap_servers: str) -> None:
        self.bootstrap_servers = bootstrap_servers

    def stop(self) -> None:
        """Release all resources."""

    # Producing.

    def produce(self, topic: str, records: Sequence[Record], sending: Sending) -> list[str | None]:
        """Send all records.

        Return for each the reason of its failure, or None if it was acknowledged (or sent, with
        acks=0).
        """
        raise NotOffered

    # Consuming without a group.

    def read(
        self,
        topic: str,
        *,
        partitions: Sequence[int],
        start: int,
        count: int,
        rack: str = "",
        wait_ms: int = 500,
    ) -> list[Record]:
        """Return `count` records of the partitions, each read from offset `start` on.

        -2 is the beginning.
        """
        raise NotOffered

    def seek(self, topic: str, *, count: int, back_to: int) -> list[int]:
        """Read `count` records of partition 0 from the beginning, seek, and read one more.

        Return their offsets.
        """
        raise NotOffered

    def pause(self, topic: str, *, count: int) -> list[list[int]]:
        """Pause partition 0 of 0 and 1, read `count`, resume it, read `count` more.

        Return the partitions of the records before and after.
        """
        raise NotOffered

    def offset_for(self, topic: str, partition: int, timestamp_ms: int) -> int:
        """Return the first offset at or after the timestamp."""
        raise NotOffered

    # Groups.

    def member(self, wanted: Membership) -> Member:
        """Start a group member."""
        raise NotOffered

    def commit(self, group: str, place: Place, offset: int, metadata: str) -> None:
        """Commit an offset as a consumer, for a group without members."""
        raise NotOffered

    def committed(self, group: str, place: Place) -> tuple[int, str]:
        """Return the committed offset and metadata, as a consumer reads them."""
        raise NotOffered

    # Transactions.

    def copy(self, wanted: Copying) -> None:
        """Copy committed records to the same partitions of another topic.

        Each transaction includes the offsets of the group.

        A transaction that fails is aborted and repeated.
        """
        raise NotOffered

    def fence(self, topic: str, transactional_id: str) -> str:
        """Send "first" in a transaction, and "second" in one of a new producer with the same id.

        Return why the first can't be committed.
        """
        raise NotOffered

    # Administering.

    def create_topic(self, topic: str, shape: Shape, *, validate_only: bool = False) -> None:
        raise NotOffered

    def delete_topic(self, topic: str) -> None:
        raise NotOffered

    def add_partitions(self, topic: str, count: int) -> None:
        """Increase the number of partitions to `count`."""
        raise NotOffered

    def list_topics(self) -> list[str]:
        raise NotOffered

    def describe_topic(self, topic: str) -> list[dict[str, Any]]:
        """Return leader, replicas and isr of each partition, in order."""
        raise NotOffered

    def describe_config(self, kind: str, name: str) -> dict[str, str | None]:
        """Return all configs of a topic or broker (`kind`)."""
        raise NotOffered

    def alter_config(self, kind: str, name: str, changes: dict[str, str | None]) -> None:
        """Change only these configs. None resets a config to its default."""
        raise NotOffered

    def replace_config(self, kind: str, name: str, config: dict[str, str]) -> None:
        """Set these configs and reset all others (AlterConfigs)."""
        raise NotOffered

    def delete_records(self, place: Place, before: int) -> None:
        raise NotOffered

    def list_offsets(self, place: Place, spec: str) -> int:
        """Return an offset. `spec` is earliest, latest or max-timestamp."""
        raise NotOffered

    def list_groups(self) -> list[str]:
        raise NotOffered

    def describe_group(self, group: str) -> dict[str, Any]:
        """Return the state (in lower case) and the number of members."""
        raise NotOffered

    def delete_group(self, group: str) -> None:
        raise NotOffered

    def group_offsets(self, group: str) -> dict[Place, int]:
        """Return all committed offsets, as the admin client reads them."""
        raise NotOffered

    def alter_offset(self, group: str, place: Place, offset: int) -> None:
        raise NotOffered

    def delete_offset(self, group: str, place: Place) -> None:
        raise NotOffered

    def describe_cluster(self) -> dict[str, Any]:
        """Return id, controller and brokers (sorted ids)."""
        raise NotOffered

    def elect_leader(self, place: Place, kind: str) -> None:
        """Elect a leader. `kind` is preferred or unclean."""
        raise NotOffered

    def reassign(self, place: Place, replicas: Sequence[int] | None) -> None:
        """Start a reassignment. None cancels one in progress."""
        raise NotOffered

    def reassignments(self) -> list[Place]:
        """Return the partitions with a reassignment in progress."""
        raise NotOffered

    def log_dirs(self, broker: int) -> dict[Place, int]:
        """Return the size in bytes of each replica on a broker."""
        raise NotOffered


def wait_for_members(
    condition: Any, what: str, *members: Member, timeout_s: float = WAIT_S
) -> None:
    """Wait as wait_for does, but raise Failure at once if a member stops."""

    def reached() -> bool:
        for member in members:
            if problem := member.problem():
                raise Failure(f"a member stopped while waiting for {what}: {problem}")
        return bool(condition())

    try:
        wait_for(reached, what, timeout_s)
    except Failure as failure:
        held = [(sorted(member.partitions), len(member.values)) for member in members]
        raise Failure(
            f"{failure}; partitions and number of records of each member: {held}"
        ) from None
