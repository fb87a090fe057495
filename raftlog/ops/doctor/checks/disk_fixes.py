"""PURE: the commands that make room on a disk. Those that keep it from filling: disk_limits.py.

They are computed: from the bytes that are lacking, from where the segments end, and from the limits
that are in force. Timestamps play no part, because producers choose them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from raftlog.base.config.topic import keeps_every_key
from raftlog.base.grouping import grouped
from raftlog.base.ids import RETRY_TOPIC_PREFIX, TopicPartition
from raftlog.base.protocol.health_limits import LOW_BYTES, LOW_SHARE
from raftlog.base.protocol.log_report import Chunk
from raftlog.base.state_topics import state_of
from raftlog.base.text.display import size_text
from raftlog.base.text.shell import shell_command, with_options

from ..facts import Directory, Facts, Replica, kept_on_disk
from ..findings import Fix, listed, verb
from .deletions import deletion_command, deletion_text

type Disk = Sequence[Directory]

MIB: Final = 1 << 20
MARGIN: Final = "log.dir.min.free.bytes"
MARGIN_BYTES_DEFAULT: Final = 64 * MIB
# A node takes records again at 1.25 margins, and then fills its own reserves.
HEADROOM: Final = 2
# A topic below this share of the largest one loses records only if it must.
LARGE_SHARE: Final = 1 / 4
NAMED_SHARE_MIN: Final = 0.1  # This is a share of the used space.


class _Cut(NamedTuple):
    """The records of a replica before `end_offset`, which take `size_bytes`."""

    replica: Replica
    end_offset: int
    size_bytes: int

    @property
    def share(self) -> float:
        return self.size_bytes / max(self.replica.size_bytes, 1)


def free_bytes_of(disk: Disk) -> int:
    return min(directory.free_bytes or 0 for directory in disk)


def room_bytes_of(disk: Disk) -> int:
    """Return the free space once the brokers have removed the files of deleted segments."""
    return free_bytes_of(disk) + _deleted_bytes(disk)


def _deleted_bytes(disk: Disk) -> int:
    return sum(directory.deleted_bytes for directory in disk)


def topic_sizes(disk: Disk) -> dict[str, int]:
    """Return the bytes of each topic on a disk, the largest first."""
    sizes: Counter[str] = Counter()
    for replica in replicas_on(disk):
        sizes[replica.name.topic] += replica.size_bytes
    return dict(sizes.most_common())


def replicas_on(disk: Disk) -> list[Replica]:
    return [replica for directory in disk for replica in directory.replicas]


def _margin_bytes(facts: Facts, disk: Disk) -> int:
    """Return the free space below which the brokers refuse producers, or more."""
    settings = ((facts.broker_settings or {}).get(each.broker, {}) for each in disk)
    chosen = (int(each[MARGIN].value) for each in settings if MARGIN in each)
    return min(max(chosen, default=MARGIN_BYTES_DEFAULT), _share_bytes(disk))


def _share_bytes(disk: Disk) -> int:
    return int(LOW_SHARE * (disk[0].total_bytes or 0))


def _low_bytes(disk: Disk) -> int:
    return min(_share_bytes(disk), LOW_BYTES)


def wanted_bytes(facts: Facts, disk: Disk) -> int:
    """Return the free space with which a disk is neither full nor low, and stays so for a while."""
    return max(HEADROOM * _margin_bytes(facts, disk), _low_bytes(disk) * 5 // 4)


def _is_internal(topic: str) -> bool:
    return state_of(topic) is not None


def can_shrink(facts: Facts, topic: str) -> bool:
    """False if the oldest records of a topic may be the only copy of some state."""
    is_known = facts.topic_settings is None or topic in facts.topic_settings
    is_table = keeps_every_key(partial(facts.topic_setting, topic))
    return is_known and not (is_table or _is_internal(topic) or topic in facts.captured)


def wants_all_records(facts: Facts, topic: str) -> bool:
    """True if a topic itself asks for no limit. It may have open jobs or dead letters."""
    retention = (facts.topic_settings or {}).get(topic, {}).get("retention.ms")
    is_chosen = retention is not None and (retention.value, retention.source) == ("-1", "topic")
    return is_chosen or topic.startswith(RETRY_TOPIC_PREFIX)


def users_text(facts: Facts, disk: Disk) -> str:
    """Name what takes much of a disk, and can't be made smaller by deleting old records."""
    sizes = topic_sizes(disk)
    used_bytes = (disk[0].total_bytes or 0) - room_bytes_of(disk)
    sentences = []
    fixed = [topic for topic in sizes if not can_shrink(facts, topic)]
    for noun, topics in (
        ("internal topic", [topic for topic in fixed if _is_internal(topic)]),
        ("compacted topic", [topic for topic in fixed if not _is_internal(topic)]),
    ):
        if topics and sum(sizes[topic] for topic in topics) >= NAMED_SHARE_MIN * used_bytes:
            named = listed((f"{topic} ({size_text(sizes[topic])})" for topic in topics), noun)
            sentences.append(
                f"The {named} {verb(len(topics), 'holds', 'hold')} current values, "
                "so only the brokers can remove outdated records there."
            )
    other_bytes = used_bytes - sum(sizes.values())
    if other_bytes > used_bytes / 2:
        sentences.append(f"Files other than the partitions take {size_text(other_bytes)}.")
    return " ".join(sentences)


def freeing_fixes(facts: Facts, disk: Disk, *, refuses: bool) -> list[Fix]:
    """Return the commands that together make enough room, or none if no deletion would."""
    room_bytes = free_bytes_of(disk) + leaving_bytes(disk)
    writing_bytes = HEADROOM * _margin_bytes(facts, disk) * 3 // 4
    if room_bytes >= max(writing_bytes, _low_bytes(disk)):
        return []  # An earlier deletion is enough, even if producers have used a part of it.
    goals = [wanted_bytes(facts, disk)]
    if refuses:  # If the topics are too small for that goal, writes can at least continue.
        goals.append(writing_bytes)
    for goal_bytes in goals:
        if cuts := _plan(facts, disk, goal_bytes - room_bytes):
            by_topic = grouped((cut.replica.name.topic, cut) for cut in cuts)
            return [
                (_archiving if facts.is_tiered(topic) else _deletion)(facts, topic, of_topic)
                for topic, of_topic in by_topic.items()
            ]
    return []


def leaving_bytes(disk: Disk) -> int:
    """Return the size of the segments and files whose records are deleted already."""
    return _deleted_bytes(disk) + sum(
        chunk.size_bytes
        for replica in replicas_on(disk)
        for chunk in replica.chunks
        if chunk.end_offset <= replica.start_offset
    )


def _removable(facts: Facts, replica: Replica) -> Sequence[Chunk]:
    topic = replica.name.topic
    chunks = [each for each in replica.chunks if each.end_offset > replica.start_offset]
    if not facts.is_tiered(topic):
        return chunks
    # With a limit that is in force already, the segments only wait for their upload.
    kept_bytes = replica.size_bytes - (chunks[0].size_bytes if chunks else 0)
    is_waiting = 0 <= size_limit_of(facts, topic) <= kept_bytes
    return () if is_waiting else chunks[:-1]


def _plan(facts: Facts, disk: Disk, lacking_bytes: int) -> list[_Cut]:
    """Take the same share of each partition of the chosen topics, from its start."""
    if lacking_bytes <= 0:
        return []
    replicas = [each for each in replicas_on(disk) if can_shrink(facts, each.name.topic)]
    for topics in _choices(facts, replicas, lacking_bytes):
        steps = [
            (place, cut)
            for place, replica in enumerate(replicas)
            if replica.name.topic in topics
            for cut in _possible_cuts(facts, replica)
        ]
        # The replicas of a partition follow each other, because they lose the same records.
        steps.sort(key=lambda step: (step[1].share, step[1].replica.name))
        cuts: dict[int, _Cut] = {}
        freed_bytes = 0
        for place, cut in steps:
            freed_bytes += cut.size_bytes - (cuts[place].size_bytes if place in cuts else 0)
            cuts[place] = cut
            if freed_bytes >= lacking_bytes:
                return list(cuts.values())
    return []


def _possible_cuts(facts: Facts, replica: Replica) -> Iterator[_Cut]:
    size_bytes = 0
    for chunk in _removable(facts, replica):
        size_bytes += chunk.size_bytes
        yield _Cut(replica, chunk.end_offset, size_bytes)


def _choices(facts: Facts, replicas: Sequence[Replica], lacking_bytes: int) -> Iterator[set[str]]:
    """Yield the sets of topics to try: those that lose nothing come first."""
    sizes: Counter[str] = Counter()
    for replica in replicas:
        sizes[replica.name.topic] += sum(each.size_bytes for each in _removable(facts, replica))
    by_size = [topic for topic, size_bytes in sizes.most_common() if size_bytes]
    tiered = {topic for topic in by_size if facts.is_tiered(topic)}
    yield tiered
    plain = [topic for topic in by_size if topic not in tiered]
    for topics in ([each for each in plain if not wants_all_records(facts, each)], plain):
        chosen = set(tiered)
        for topic in topics:
            is_enough = sum(sizes[each] for each in chosen) >= lacking_bytes
            if is_enough and sizes[topic] < LARGE_SHARE * sizes[topics[0]]:
                break
            chosen.add(topic)
        yield chosen


def _deletion(facts: Facts, topic: str, cuts: Sequence[_Cut]) -> Fix:
    # Brokers that share the disk may have replicas of the same partition.
    ranges: dict[TopicPartition, range] = {}
    for cut in sorted(cuts, key=lambda each: (each.replica.name, each.end_offset)):
        ranges[cut.replica.name] = range(cut.replica.start_offset, cut.end_offset)
    emptied = {
        cut.replica.name for cut in cuts if cut.end_offset >= cut.replica.chunks[-1].end_offset
    }
    effect = f"frees {size_text(sum(cut.size_bytes for cut in cuts))}: "
    effect += deletion_text(facts, topic, ranges, emptied_count=len(emptied))
    if wants_all_records(facts, topic):
        effect += "; the topic asks to keep all records"
    return Fix(deletion_command(topic, ranges), effect)


def _archiving(facts: Facts, topic: str, cuts: Sequence[_Cut]) -> Fix:
    kept_bytes = min(cut.replica.size_bytes - cut.size_bytes for cut in cuts)
    return Fix(
        alter_command(topic, {"local.retention.bytes": kept_bytes}),
        f"frees {size_text(sum(cut.size_bytes for cut in cuts))}, and deletes nothing: from now "
        f"on, only the archive has what is beyond {size_text(kept_bytes)} of each partition",
    )


def stopped_fixes(facts: Facts, disk: Disk) -> list[Fix]:
    """Return the commands for a disk that `doctor DIR` has read. Its node may not run."""
    lacking_bytes = wanted_bytes(facts, disk) - free_bytes_of(disk)
    place = max(disk, key=lambda each: sum(replica.size_bytes for replica in each.replicas))
    sizes = {name: size for name, size in topic_sizes([place]).items() if can_shrink(facts, name)}
    topics = [name for name, size in sizes.items() if size > LARGE_SHARE * max(sizes.values())]
    if not topics or lacking_bytes <= 0:
        return []
    size = f"--size={-(-lacking_bytes // MIB)}MiB"

    def free(*options: str) -> str:
        words = with_options([place.path, *topics], size, *options)
        return shell_command("raftlog", "disk", "free", *words)

    return [
        Fix(free(), "if the node has stopped: shows which old records it would delete"),
        Fix(free("--execute"), "after that: deletes them for good, even if they are unread"),
        Fix("raftlog doctor", "if the node runs: says what to delete there"),
    ]


def size_limit_of(facts: Facts, topic: str) -> int:
    """Return how much of each partition a broker keeps, or -1."""
    return kept_on_disk((facts.topic_settings or {}).get(topic, {}))[1]


def alter_command(topic: str, configs: Mapping[str, int]) -> str:
    options = (word for name, value in configs.items() for word in ("--config", f"{name}={value}"))
    return shell_command("raftlog", "topics", "alter", *with_options([topic], *options))
