"""The voters of the quorum, and how the metadata log says who they are.

With `kraft.version` 0 the voters are those of `controller.quorum.voters`. With version 1 they are
in the log, as Kafka's control records KRaftVersion and Voters. A voter set is in force on a node as
soon as its entry is in the node's log, committed or not. If the entry is truncated, the set before
it is in force again.

Two sets in a row differ by one voter, so each majority of one shares a voter with each majority of
the other. Source: KIP-853.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from msgspec import Struct

from raftlog.base.config.node import Settings, Voter
from raftlog.base.environment import Buffer
from raftlog.base.errors import CorruptMessage
from raftlog.base.ids import NO_UUID, NodeId
from raftlog.base.protocol.batches import decode_batch
from raftlog.base.protocol.control_records import ControlType, control_type_of
from raftlog.base.protocol.declarations import Int16, Int32, Layout, String, Uint16, Uuid
from raftlog.base.protocol.primitives import UNREADABLE

KRAFT_VERSION_MAX: Final = 1


class Address(Struct, frozen=True):
    """Where the other controllers reach a voter: the address of one listener."""

    listener: String
    host: String
    port: Uint16


class KraftVersions(Struct, frozen=True):
    """The levels of `kraft.version` that a voter supports."""

    lowest: Int16 = 0
    highest: Int16 = KRAFT_VERSION_MAX


class Member(Struct, frozen=True):
    """One voter, or a node that may become one.

    `directory_id` is that of its meta.properties, the zero UUID with `kraft.version` 0.
    """

    node_id: Int32
    directory_id: Uuid
    addresses: tuple[Address, ...]  # The other controllers use the first.
    kraft_versions: KraftVersions = KraftVersions()


class _VotersRecord(Struct, frozen=True):
    version: Int16
    voters: tuple[Member, ...]


class _KraftVersionRecord(Struct, frozen=True):
    version: Int16
    kraft_version: Int16


_VOTERS: Final = Layout(_VotersRecord, 0)
_KRAFT_VERSION: Final = Layout(_KraftVersionRecord, 0)


class VoterSet(Struct, frozen=True):
    """The voters in the order of their ids."""

    members: tuple[Member, ...] = ()
    kraft_version: int = 0

    @staticmethod
    def of(node_ids: Iterable[NodeId]) -> VoterSet:
        """Return voters without addresses, for a log without connections."""
        return VoterSet(tuple(Member(node_id, NO_UUID, ()) for node_id in sorted(node_ids)))

    @property
    def ids(self) -> frozenset[NodeId]:
        return frozenset(member.node_id for member in self.members)

    def get(self, node_id: NodeId) -> Member | None:
        return next((member for member in self.members if member.node_id == node_id), None)

    def with_member(self, member: Member) -> VoterSet:
        """Return the set with this voter, added or changed."""
        others = (other for other in self.members if other.node_id != member.node_id)
        return VoterSet(
            tuple(sorted((*others, member), key=lambda each: each.node_id)), self.kraft_version
        )

    def without(self, node_id: NodeId) -> VoterSet:
        return VoterSet(
            tuple(member for member in self.members if member.node_id != node_id),
            self.kraft_version,
        )

    def is_majority(self, nodes: Iterable[NodeId]) -> bool:
        """True if these nodes are more than half of the voters. Others do not count."""
        return 2 * len(self.ids.intersection(nodes)) > len(self.members)

    def __str__(self) -> str:
        return ", ".join(str(member.node_id) for member in self.members)


class _Change(NamedTuple):
    """A voter set, and the index of the entry from which it is in force."""

    since_index: int
    voters: VoterSet


class VoterHistory:
    """The voter sets in one log, with the indices of their entries. `in_force` is the last one.

    Earlier sets are kept for two reasons: one is in force again after a truncation, and a snapshot
    needs the set that was in force at its last entry.
    """

    def __init__(self, of_settings: VoterSet) -> None:
        self._of_settings = of_settings
        self._sets = [_Change(0, of_settings)]
        self.on_change: Callable[[], None] = lambda: None

    @property
    def in_force(self) -> VoterSet:
        return self._sets[-1].voters

    @property
    def index(self) -> int:
        """The index of the entry with the set in force, or of the snapshot that has it."""
        return self._sets[-1].since_index

    @property
    def is_first(self) -> bool:
        """True if the set in force comes from the settings or from a snapshot.

        Such a set can't be truncated.
        """
        return len(self._sets) == 1

    @property
    def before(self) -> VoterSet:
        """The set before the one in force, or the one in force if no earlier set is known."""
        return self.in_force if self.is_first else self._sets[-2].voters

    def at(self, index: int) -> VoterSet:
        """Return the set that is in force at the entry `index`, or else the oldest known set."""
        oldest_index = self._sets[0].since_index
        return next(
            voters
            for since_index, voters in reversed(self._sets)
            if since_index <= index or since_index == oldest_index
        )

    def add(self, index: int, voters: VoterSet) -> None:
        self._sets.append(_Change(index, voters))
        self.on_change()

    def truncate(self, last_index: int) -> None:
        """Forget the sets after the entry `last_index`."""
        if self.index > last_index and len(self._sets) > 1:
            oldest, *later = self._sets
            self._sets = [oldest, *(each for each in later if each.since_index <= last_index)]
            self.on_change()

    def forget_before(self, index: int) -> None:
        """Forget the sets that were replaced before the entry `index`."""
        while len(self._sets) > 1 and self._sets[1].since_index <= index:
            del self._sets[0]

    def restart(self, index: int, voters: VoterSet | None) -> None:
        """Begin with the voters in a snapshot. It has none with `kraft.version` 0."""
        self._sets = [_Change(index, voters or self._of_settings)]
        self.on_change()


def voters_of_settings(voters: Iterable[Voter], listener: str) -> VoterSet:
    """Return the voters of `controller.quorum.voters`."""
    members = (
        Member(voter.node_id, NO_UUID, (Address(listener, voter.host, voter.port),))
        for voter in voters
    )
    return VoterSet(tuple(sorted(members, key=lambda member: member.node_id)))


def member_of_settings(settings: Settings, directory_id: uuid.UUID) -> Member:
    """Return a controller as it describes itself. Raises ConfigError."""
    voters = voters_of_settings(settings.voters, settings.controller_listener_names[0])
    listed = voters.get(settings.node_id)
    addresses = listed.addresses if listed else (Address(*settings.controller_endpoint),)
    return Member(settings.node_id, directory_id, addresses)


def addresses_of_settings(settings: Settings) -> list[Address]:
    """Return all addresses of controllers in the settings."""
    places = [
        *((voter.host, voter.port) for voter in settings.voters),
        *settings.controller_bootstrap_addresses,
    ]
    return [Address(settings.controller_listener_names[0], *place) for place in places]


def control_records(voters: VoterSet) -> list[tuple[ControlType, bytes]]:
    """Return the records that say who the voters are."""
    version = bytearray()
    members = bytearray()
    _KRAFT_VERSION.write(version, _KraftVersionRecord(0, voters.kraft_version))
    _VOTERS.write(members, _VotersRecord(0, voters.members))
    return [(ControlType.KRAFT_VERSION, bytes(version)), (ControlType.KRAFT_VOTERS, bytes(members))]


def encode_members(members: Iterable[Member]) -> bytes:
    out = bytearray()
    _VOTERS.write(out, _VotersRecord(0, tuple(members)))
    return bytes(out)


def decode_members(content: bytes) -> tuple[Member, ...]:
    """Return the members that `encode_members` has encoded. Raises CorruptMessage."""
    voters = voters_of([(ControlType.KRAFT_VOTERS, content)])
    assert voters is not None
    return voters.members


def voters_in(batch: Buffer) -> VoterSet | None:
    """Return the voters in a control batch, None if it is about something else.

    Raises CorruptMessage.
    """
    return voters_of(
        (control_type_of(record), record.value or b"") for record in decode_batch(batch)
    )


def voters_of(records: Iterable[tuple[int, bytes]]) -> VoterSet | None:
    """Return the voters in control records, None if there are none. Raises CorruptMessage."""
    members: tuple[Member, ...] | None = None
    kraft_version = KRAFT_VERSION_MAX
    try:
        for kind, value in records:
            if kind == ControlType.KRAFT_VERSION:
                version_record, _ = _KRAFT_VERSION.read(value, 0)
                kraft_version = version_record.kraft_version
            elif kind == ControlType.KRAFT_VOTERS:
                voters_record, _ = _VOTERS.read(value, 0)
                members = voters_record.voters
    except UNREADABLE as error:
        raise CorruptMessage(f"the record of the voters is damaged: {error}") from None
    if members is not None and not all(member.addresses for member in members):
        raise CorruptMessage("a voter has no address")
    return None if members is None else VoterSet(members, kraft_version)
