"""Checks where each acknowledged record is once the faults have ended.

It imports nothing of raftlog.

Each record has a value of its own, and is sent once. Before and after a fault that destroys data,
the checker looks at all disks: only a record whose last copy went just then is excused. A record
that raftlog removes is never excused.
"""

from __future__ import annotations

import contextlib
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from tests.simulation.cluster.operating.segments import Content, Stored, records_in

LOST: Final = "record lost"
UNREADABLE: Final = "unreadable without consent"
FOREIGN: Final = "foreign record"
NEEDLESSLY_ASIDE: Final = "set aside after clean elections"
CHECKERS: Final = frozenset({LOST, UNREADABLE, FOREIGN, NEEDLESSLY_ASIDE})


class Place(NamedTuple):
    """A partition. A topic that is created again has another id."""

    topic: str
    partition: int
    topic_id: uuid.UUID

    def __str__(self) -> str:
        return f"{self.topic}-{self.partition}"


class Losses:
    """`disks` returns each disk that still exists, with the id of its node.

    `replicas` returns the nodes that should host a partition now, and `objects` the archive's.
    """

    def __init__(
        self,
        disks: Callable[[], Iterable[tuple[int, Content]]],
        replicas: Callable[[str, int], Iterable[int]],
        objects: Callable[[], Mapping[str, bytes]] = dict,
    ) -> None:
        self._disks = disks
        self._replicas = replicas
        self._objects = objects
        self._sent: dict[bytes, Place] = {}
        self.acknowledged: dict[bytes, int] = {}  # The offset of each value.
        self.destroyed: set[bytes] = set()  # A fault took the last copy.
        # A fault took the last copy that a replica could have served.
        self._gone_from_logs: set[bytes] = set()
        # A fault took one of the copies that an acknowledgement may have counted.
        self._harmed: set[bytes] = set()
        # The operator has asked for an unclean election while replicas may have been away.
        self.consents: set[Place] = set()
        # A clone of a running node's disk has replaced it. No node can tell that from a crash.
        self.deceived: set[Place] = set()
        # A twin has registered in the place of these nodes. Elections could not see their real
        # disks then.
        self.displaced: set[int] = set()
        # By partition: the last leader epoch in a loaded metadata snapshot that has no elections.
        self.snapshot_epochs = Counter[str]()
        # Then a replica also stands for the records before its first segment.
        self.are_tiered = False
        self.deleted_topics: set[uuid.UUID] = set()
        self.deleted_below: defaultdict[Place, int] = defaultdict(int)

    def new_value(self, place: Place) -> bytes:
        value = b"%d" % len(self._sent)
        self._sent[value] = place
        return value

    @contextlib.contextmanager
    def destroying(self, *, only_unsynced: bool = False) -> Iterator[None]:
        """Excuse the records whose last copy the body destroys. It must not await.

        `only_unsynced` is for a power loss in a durable cluster. That excuses no record whose
        synced copies were all left alone.
        """
        in_logs, aside = self._copies()
        yield
        left_in_logs, left_aside = self._copies()
        gone_from_logs = in_logs.keys() - left_in_logs.keys()
        gone = (in_logs.keys() | aside) - left_in_logs.keys() - left_aside
        if only_unsynced:
            gone_from_logs &= self._harmed
            gone &= self._harmed
        else:
            self._harmed.update(in_logs - left_in_logs)
        self._gone_from_logs |= gone_from_logs
        self.destroyed |= gone

    def _copies(self) -> tuple[Counter[bytes], set[bytes]]:
        """Return how many replicas have each record, and what is set aside.

        What is left on a former replica does not count.
        """
        in_logs = Counter[bytes]()
        aside = set[bytes]()
        archived = self._archived() if self.are_tiered else {}
        for node_id, content in self._disks():
            in_logs.update(
                value
                for name, values in content.logs.items()
                if node_id in self._replicas(*name)
                for value in values
            )
            aside.update(*content.aside.values())
            for value, offset in archived.items():
                name = self._sent[value][:2]
                if offset < content.starts.get(name, 0) and node_id in self._replicas(*name):
                    in_logs[value] += 1
        return in_logs, aside

    def _archived(self) -> dict[bytes, int]:
        """Return the offset of each record that the archive has.

        After an unclean election, a later record can take the offset of an acknowledged one.
        """
        newest = {(self._sent[value], offset): value for value, offset in self.acknowledged.items()}
        stored = self._values_in_objects()
        return {value: offset for (_, offset), value in newest.items() if value in stored}

    def _values_in_objects(self) -> set[bytes]:
        return {
            record.value
            for key, content in self._objects().items()
            if key.endswith(".log")
            for record in records_in(content)
        }

    def check(self, read: Mapping[Place, list[Stored]], *, are_elections_clean: bool) -> list[str]:
        """Return the problems.

        `read` is what a consumer got from each partition. Records in the archive's objects count
        as set aside.
        """
        aside = [
            (node_id, path, values, content)
            for node_id, content in self._disks()
            for path, values in content.aside.items()
        ]
        kept = self._values_in_objects().union(*(values for _, _, values, _ in aside))
        out_of_reach = self._gone_from_logs.union(
            *(values for node_id, _, values, _ in aside if node_id in self.displaced)
        )
        readable = {(place, record) for place, records in read.items() for record in records}
        wrong: defaultdict[tuple[str, Place], list[int]] = defaultdict(list)
        for place, records in read.items():
            for record in records:
                if self._sent.get(record.value) != place:
                    wrong[FOREIGN, place].append(record.offset)
        for value, offset in self.acknowledged.items():
            place = self._sent[value]
            is_removed = place.topic_id in self.deleted_topics or offset < self.deleted_below[place]
            if (place, Stored(offset, value)) in readable or is_removed or value in self.destroyed:
                continue
            if value not in kept:
                wrong[LOST, place].append(offset)
            elif place not in self.consents | self.deceived and value not in out_of_reach:
                wrong[UNREADABLE, place].append(offset)
        problems = [
            f"{kind}: {len(offsets)} of {place}, at offsets {min(offsets)} to {max(offsets)}"
            for (kind, place), offsets in wrong.items()
        ]
        for node_id, path, values, content in aside if are_elections_clean else ():
            name, epoch = content.blamed_on_snapshot.get(path, ("", 0))
            if epoch >= self.snapshot_epochs[name]:
                problems.append(
                    f"{NEEDLESSLY_ASIDE}: {len(values)} records in {path} of node {node_id}"
                )
        return problems
