"""Damages files, and remembers what it has done.

The fault model is that of the manual: one damage for each replica of a log, plus any crashes. A
replica is struck again only after it has healed. A checkpoint belongs to all logs of its node.

A repair also needs an intact copy, and two listed limits are avoided:

- Only committed batches are damaged, and only if another replica has them on its disk.
- No two replicas are damaged at the same offsets. Of a compacted log, only one replica is damaged.
- No flipped bit moves the start of a leader epoch that is not flushed. After a crash, only a
  comparison with other replicas shows that, and the manual says when none is made. Scenes do it.
- No flipped bit moves a batch inside a gap: see tests/node/storage/test_moved_batches.py.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from raftlog.base.ids import TopicPartition
from raftlog.testing.simulation.memory_files import _Inode
from tests.simulation.cluster.damage import harms, stored
from tests.simulation.cluster.damage.harms import Harm
from tests.simulation.cluster.damage.stored import Batch
from tests.simulation.cluster.fragile import FragileCluster, second_disk
from tests.simulation.cluster.tables import is_compacted
from tests.simulation.cluster.windows import WindowsMounts

OFFSET_MAX: Final = 2**63 - 1
EPOCH_MAX: Final = 31  # A leader epoch rarely passes this in one run.
SEGMENTS_PER_FAULT: Final = 4  # Tries. Some would take a last copy.
SIDE_FILES_PER_FAULT: Final = 2
CHECKPOINT_SHARE: Final = 0.3  # Share of faults that first try to damage a checkpoint.

RECOVERY_POINTS: Final = "recovery-point-offset-checkpoint"
HIGH_WATERMARKS: Final = "replication-offset-checkpoint"
LOG_STARTS: Final = "log-start-offset-checkpoint"
CHECKPOINTS: Final = (
    RECOVERY_POINTS,
    HIGH_WATERMARKS,
    LOG_STARTS,
    "cleaner-offset-checkpoint",
    "raftlog-segments-checkpoint",
)
DAMAGE_FILE: Final = "raftlog-damage.json"
SIDE_FILES: Final = (
    ".index",
    ".timeindex",
    ".txnindex",
    ".snapshot",
    ".raftlog-checksums",
    "leader-epoch-checkpoint",
)


@dataclass(frozen=True, kw_only=True)
class Wound:
    """One harm that was done to one file."""

    node_id: int
    name: TopicPartition | None  # None for a checkpoint of a log directory.
    path: str
    inode: _Inode
    harm: Harm
    content: bytes  # Of the file, after the harm.
    batches: tuple[Batch, ...] = ()  # Those that it has struck, as they were.
    offsets: range = range(0)  # Those that the replica may lose by it.

    @property
    def forgeries(self) -> list[bytes]:
        """Return what the batches have become, where no intact file can have such bytes."""
        if self.harm.kind != harms.FLIP:
            return []
        return [self.content[batch.position : batch.end_position] for batch in self.batches]


class Wounds:
    """`kinds` counts the harms. `before_harm` is called before each of them."""

    def __init__(self, cluster: FragileCluster, kinds: Counter[str]) -> None:
        self.all: list[Wound] = []
        self.forgeries: dict[bytes, Wound] = {}
        # Replicas that a scene has taken from a stale clone.
        self.outdated: set[tuple[int, TopicPartition]] = set()
        self.given_up: set[TopicPartition] = set()  # Partitions whose loss a scene has accepted.
        self.before_harm: list[Callable[[], object]] = []
        self._cluster = cluster
        self._kinds = kinds

    # --- what is damaged --------------------------------------------------------------------------

    def of(self, name: TopicPartition, node_id: int | None = None) -> list[Wound]:
        """Return the wounds in the segments of a partition, also those that are healed."""
        return [
            wound
            for wound in self.all
            if wound.name == name and wound.batches and node_id in (None, wound.node_id)
        ]

    def is_in_place(self, wound: Wound) -> bool:
        """True if the damaged file has not been replaced, written again or deleted."""
        inode = self._cluster.disks[wound.node_id]._names.get(wound.path)
        if wound.harm.kind in (harms.MISSING, harms.GONE):
            return inode is None
        if wound.harm.kind == harms.UNREADABLE:
            return inode is wound.inode and bool(inode.unreadable)
        # A truncation behind the damaged bytes leaves them in the file.
        damaged_part = wound.content[: wound.harm.positions.stop]
        return inode is wound.inode and inode.content.startswith(damaged_part)

    def is_file_damaged(self, path: str) -> bool:
        return any(wound.path == path and self.is_in_place(wound) for wound in self.all)

    def is_damaged(self, directory: str) -> bool:
        """True if a partition has a damaged segment, or its node knows that records are missing."""
        wounds = [
            wound for wound in self.all if wound.batches and wound.path.startswith(f"{directory}/")
        ]
        is_known = any(
            f"{directory}/{DAMAGE_FILE}" in disk._names for disk in self._cluster.disks.values()
        )
        return is_known or any(map(self.is_in_place, wounds))

    def has_damaged(self, inode: _Inode) -> bool:
        return any(wound.inode is inode for wound in self.all)

    def intact_end_of(self, inode: _Inode) -> bytes:
        """Return the batches of a segment that follow its damage. A node may still append there."""
        wound = next((wound for wound in self.all if wound.inode is inode), None)
        if wound is None:
            return bytes(inode.content)
        if wound.harm.kind == harms.CUT or not wound.batches or not self.is_in_place(wound):
            return b""
        return bytes(inode.content[wound.batches[-1].end_position :])

    def is_compacted(self, name: TopicPartition) -> bool:
        return is_compacted(self._cluster.newest, name.topic)

    def can_mislead(self, name: TopicPartition, node_id: int) -> bool:
        """True if a plain fetch from this replica may have undetectable wrong offsets or gaps."""
        changed = [
            wound
            for wound in self.of(name, node_id)
            if wound.harm.kind in harms.CHANGES and self.is_in_place(wound)
        ]
        return any(
            self.is_compacted(name) or wound.harm.field in ("", "base offset") for wound in changed
        )

    def _is_open(self, wound: Wound) -> bool:
        """True unless the replica has the batches again.

        For a compacted log, that is never known.
        """
        assert wound.name is not None
        return not {batch.content for batch in wound.batches} <= self._intact(
            wound.node_id, wound.name
        ) or self.is_compacted(wound.name)

    def _intact(self, node_id: int, name: TopicPartition) -> set[bytes]:
        return {
            batch.content for _, batches in self.whole_segments(node_id, name) for batch in batches
        }

    def whole_segments(
        self, node_id: int, name: TopicPartition
    ) -> Iterator[tuple[str, list[Batch]]]:
        """Yield the path and the batches of each segment that has some, and was never damaged."""
        for path, inode in stored.segments_of(self._cluster.disks[node_id], name).items():
            batches = [] if self.has_damaged(inode) else stored.batches_in(bytes(inode.content))
            if batches and stored.size_of(batches) == len(inode.content):
                yield path, batches

    # --- faults -----------------------------------------------------------------------------------

    def strike(self, node_ids: Sequence[int], rng: random.Random) -> None:
        """Damage some files of these nodes. Several nodes get damage in the same partitions."""
        topics = sorted(self._cluster.newest.topics.items())
        names = [
            TopicPartition(topic_name, number)
            for topic_name, topic in topics
            for number, partition in topic.partitions.items()
            if set(node_ids) <= set(partition.replicas)
        ]
        if rng.random() < CHECKPOINT_SHARE:
            self._strike_checkpoint(node_ids[0], rng)
        for name in rng.choices(names, k=SEGMENTS_PER_FAULT) if names else ():
            for node_id in node_ids:
                self._strike_segment(node_id, name, rng)
        for _ in range(SIDE_FILES_PER_FAULT):
            self._strike_side_file(node_ids[0], names, rng)

    def may_strike(self, node_id: int, name: TopicPartition | None) -> bool:
        """True if the fault model allows a damage to this log, or with None to a checkpoint."""
        return all(
            self._is_healed(wound)
            for wound in self.all
            if wound.node_id == node_id and (name is None or wound.name in (None, name))
        )

    def _is_healed(self, wound: Wound) -> bool:
        if self.is_in_place(wound):
            return False
        if wound.name is None or not wound.batches:
            return True
        if self.is_damaged(wound.path.rpartition("/")[0]):
            return False
        return self.is_compacted(wound.name) or not self._is_open(wound)

    def _strike_segment(self, node_id: int, name: TopicPartition, rng: random.Random) -> None:
        segments = list(self.whole_segments(node_id, name))
        if not segments or not self.may_strike(node_id, name):
            return
        path, batches = rng.choice(segments)
        harm = harms.of_segment(batches, rng)
        struck = [batch for batch in batches if harm.strikes(batch)]
        if harm.field == "leader epoch" and self._moves_unflushed_epoch(node_id, name, path, harm):
            return
        if harm.moves_inside_gap(batches, range(stored.base_of(path), batches[-1].end_offset)):
            return
        offsets = self._offsets_at_risk(node_id, name, path, struck)
        others = [
            wound for wound in self.of(name) if wound.node_id != node_id and self._is_open(wound)
        ]
        if any(self.is_compacted(name) or _overlap(wound.offsets, offsets) for wound in others):
            return
        if self._is_possible(node_id, path, harm) and self._secure_copy(node_id, name, struck):
            self.harm(node_id, name, path, harm, offsets=offsets)

    def _moves_unflushed_epoch(
        self,
        node_id: int,
        name: TopicPartition,
        path: str,
        harm: Harm,
    ) -> bool:
        """True if a flipped epoch would fit between its neighbours, above the recovery point."""
        disk = self._cluster.disks[node_id]
        batches: list[Batch] = []
        for other_path, inode in stored.segments_of(disk, name).items():
            for each in stored.batches_in(bytes(inode.content)):
                if other_path == path and harm.strikes(each):
                    place = len(batches)
                batches.append(each)
        batch = batches[place]
        points_path = f"{stored.directory_of(path)}/{RECOVERY_POINTS}"
        if batch.end_offset <= stored.checkpointed(disk, points_path, *name):
            return False

        flipped = bytearray(batch.content)
        flipped[harm.positions.start - batch.position] ^= 1 << harm.bit
        lowest = _epoch_of(batches[place - 1].content) if place else 0
        is_last = batch is batches[-1]
        highest = EPOCH_MAX if is_last else _epoch_of(batches[place + 1].content)
        return lowest <= _epoch_of(flipped) <= highest

    def _offsets_at_risk(
        self, node_id: int, name: TopicPartition, path: str, struck: list[Batch]
    ) -> range:
        """After a crash, a node cuts its log at damage that a torn write would explain."""
        disk = self._cluster.disks[node_id]
        directory = stored.directory_of(path)
        flushed_offset = min(
            stored.checkpointed(disk, f"{directory}/{file}", *name)
            for file in (RECOVERY_POINTS, HIGH_WATERMARKS)
        )
        end_offset = struck[-1].end_offset
        return range(
            struck[0].start_offset, end_offset if end_offset < flushed_offset else OFFSET_MAX
        )

    def _secure_copy(self, node_id: int, name: TopicPartition, struck: list[Batch]) -> bool:
        """Bring another replica to disk that has committed these batches.

        Return False if there is none.
        """
        cluster = self._cluster
        state = cluster.newest.partition(name)
        assert state is not None
        for other_id in sorted(set(state.isr) - {node_id}):
            broker = cluster.nodes[other_id].broker if other_id in cluster.nodes else None
            hosted = None if broker is None else broker.replicas._hosted.by_name.get(name)
            if hosted is None or hosted.high_watermark < struck[-1].end_offset:
                continue
            if self.is_compacted(name) or {batch.content for batch in struck} <= self._intact(
                other_id, name
            ):
                harms.write_back(cluster.disks[other_id], hosted.log.directory)
                return True
        return False

    def _strike_side_file(
        self, node_id: int, names: list[TopicPartition], rng: random.Random
    ) -> None:
        suffix = rng.choice(SIDE_FILES)
        disk = self._cluster.disks[node_id]
        files = [
            (name, path)
            for name in names
            for path, inode in stored.files_of(disk, name).items()
            if path.endswith(suffix) and inode.content and self.may_strike(node_id, name)
        ]
        if files:
            name, path = rng.choice(files)
            self._strike_file(node_id, name, path, rng)

    def _strike_checkpoint(self, node_id: int, rng: random.Random) -> None:
        path = f"{rng.choice((f'/node-{node_id}', second_disk(node_id)))}/{rng.choice(CHECKPOINTS)}"
        if path not in self._cluster.disks[node_id]._names:
            path = f"/node-{node_id}/{stored.name_of(path)}"
        if self.may_strike(node_id, None):
            self._strike_file(node_id, None, path, rng)

    def _strike_file(
        self, node_id: int, name: TopicPartition | None, path: str, rng: random.Random
    ) -> None:
        inode = self._cluster.disks[node_id]._names.get(path)
        if inode is None or not inode.content:
            return
        harm = harms.of_file(len(inode.content), rng)
        if self._is_possible(node_id, path, harm):
            self.harm(node_id, name, path, harm)

    def _is_possible(self, node_id: int, path: str, harm: Harm) -> bool:
        """On Windows, nobody can remove a file that a running node has open."""
        disk = self._cluster.disks[node_id]
        if not isinstance(disk, WindowsMounts) or node_id not in self._cluster.running:
            return True
        return not any(disk.opened[disk._names[each]] for each in harm.removed_paths(disk, path))

    def harm(
        self,
        node_id: int,
        name: TopicPartition | None,
        path: str,
        harm: Harm,
        *,
        offsets: range = range(0),
    ) -> None:
        """Do a harm, whatever it destroys."""
        disk = self._cluster.disks[node_id]
        inode = disk._names[path]
        before = bytes(inode.content)
        is_segment = path.endswith(".log")
        if harm.kind == harms.ZEROS and not any(before[harm.positions.start : harm.positions.stop]):
            return
        for look in self.before_harm:
            look()

        harm.do(disk, path)
        batches = (
            tuple(batch for batch in stored.batches_in(before) if harm.strikes(batch))
            if is_segment
            else ()
        )
        wound = Wound(
            node_id=node_id,
            name=name,
            path=path,
            inode=inode,
            harm=harm,
            content=bytes(inode.content),
            batches=batches,
            offsets=offsets,
        )
        self.all.append(wound)
        self.forgeries |= dict.fromkeys(wound.forgeries, wound)
        self._kinds[f"{harm.kind} in a segment" if is_segment else "damaged side file"] += 1
        held = (
            f", offsets {batches[0].start_offset} to {batches[-1].end_offset - 1}"
            if batches
            else ""
        )
        self._cluster.note(f"damage on node {node_id}: {path}: {harm}{held}")


def _epoch_of(batch: bytes | bytearray) -> int:
    places = harms.FIELDS["leader epoch"]
    return int.from_bytes(batch[places.start : places.stop], "big", signed=True)


def _overlap(left: range, right: range) -> bool:
    return left.start < right.stop and right.start < left.stop
