"""Finds partitions whose `partition.metadata`, the file with the topic id, is empty or damaged."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

from raftlog.base.ids import format_uuid
from raftlog.base.system.shells import SHELL
from raftlog.base.text.shell import shell_command
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.storage.side_files.checkpoints import PARTITION_METADATA, parse_partition_metadata
from raftlog.ops.datadir.stored import PartitionFiles

from .facts import Damage
from .findings import NAMED_MAX, Fix, listed, verb

MEANING = (
    "The file has the id of the topic. "
    "The node writes it again if another file has a copy of the id. "
    "Otherwise it sets the records of the partition aside."
)


def damaged_topic_ids(
    place: Path, files: Iterable[PartitionFiles], image: MetadataImage
) -> Iterator[Damage]:
    """Yield one damage for the empty files of a log directory, and one for the damaged files.

    Raises OSError.
    """
    found: dict[str, dict[Path, str]] = {}
    for each in files:
        path = Path(each.path, PARTITION_METADATA)
        if (state := _state_of(path)) is not None:
            found.setdefault(state, {})[path] = each.topic
    for state, topics in found.items():
        fixes = tuple(
            _fix(path, topic, image) for path, topic in list(topics.items())[: NAMED_MAX + 1]
        )
        yield Damage(
            f"{listed(topics)} {verb(len(topics), 'is', 'are')} {state}",
            MEANING,
            path=str(place),
            others=fixes,
        )


def _state_of(path: Path) -> str | None:
    """Return `empty` or `damaged`, or None if the file is fine.

    A missing file is normal for a partition that is being created.
    """
    try:
        content = path.read_bytes()
    except FileNotFoundError, PermissionError:  # Another check reports files of another user.
        return None
    try:
        parse_partition_metadata(content.decode())
    except ValueError:
        return "damaged" if content else "empty"
    return None


def _fix(path: Path, topic: str, image: MetadataImage) -> Fix:
    when = f"while the node is stopped, unless topic {topic} was deleted and created again"
    if topic in image.topics:
        topic_id = format_uuid(image.topics[topic].topic_id)
    else:
        topic_id = "TOPIC_ID"
        when += f"; {shell_command('raftlog', 'topics', 'describe', names=[topic])} shows the id"
    return Fix(SHELL.write_lines(path, "version: 0", f"topic_id: {topic_id}"), when)
