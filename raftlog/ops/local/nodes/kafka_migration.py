"""Converts the settings of a stopped node to or from Apache Kafka, for `raftlog migrate`.

The result goes into a separate file, whose first line has a checksum of the rest. A file that the
user has written or edited is never overwritten.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from zlib import crc32

from msgspec.structs import replace

from raftlog.base.text.properties import read_text
from raftlog.base.text.shell import KAFKA_START, shell_command
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.files import replace_file
from raftlog.ops.datadir.migration import Examined, from_kafka, to_kafka
from raftlog.ops.local.files.machine_files import configs_in, machine_directory, start_command
from raftlog.ops.local.files.node_files import CONFIG_FILE, read_properties


@dataclass(frozen=True)
class KafkaMigration:
    """What was found in the directory of a node.

    `written` is the new file of settings, or None if there are obstacles.
    """

    examined: Examined
    written: Path | None
    start_command: str


def prepare_for_kafka(directory: Path, *, config: Path | None = None) -> KafkaMigration:
    """Examine a stopped node of raftlog, and write `kafka.properties` unless there are obstacles.

    Raises ClientError, RaftlogError.
    """
    examined = to_kafka(config or directory / CONFIG_FILE)
    target = directory / "kafka.properties"
    if others := _other_brokers(directory, config or directory / CONFIG_FILE):
        note = (
            f"this machine has more brokers, and each needs this command: {others}. "
            "Kafka ignores broker.machine: "
            "give the brokers of each machine a broker.rack of their own, "
            "or it may put several replicas of a partition on one machine"
        )
        examined = replace(examined, notes=(*examined.notes, note))
    return KafkaMigration(
        examined,
        _write(target, examined, system="Apache Kafka"),
        shell_command(KAFKA_START, target),
    )


def prepare_for_raftlog(directory: Path, *, config: Path | None = None) -> KafkaMigration:
    """Examine a stopped Kafka node, and write `raftlog.properties` unless there are obstacles.

    Raises ClientError, RaftlogError.
    """
    examined = from_kafka(config or directory / CONFIG_FILE)
    target = directory / "raftlog.properties"
    if others := _other_brokers(directory, directory / CONFIG_FILE):
        note = (
            "this machine has more brokers, and each needs this command and a start of its own: "
            f"{others}"
        )
        examined = replace(examined, notes=(*examined.notes, note))
    return KafkaMigration(
        examined, _write(target, examined, system="raftlog"), start_command(target)
    )


def _other_brokers(directory: Path, config: Path) -> str:
    """Return the directories of the other brokers of a node's machine, as text.

    It is empty if there are none.
    """
    home = machine_directory(config)
    configs = [] if home is None else configs_in(home)
    return ", ".join(
        str(path.parent) for path in configs if path.parent.absolute() != directory.absolute()
    )


def _write(target: Path, examined: Examined, *, system: str) -> Path | None:
    """Write the settings unless there are obstacles.

    Raises ClientError if a person has written or changed a file of this name.
    """
    if not target.parent.is_dir():
        raise ClientError(f"{target.parent} is not a directory")
    if examined.obstacles:
        return None
    if target.exists():
        if read_properties(target) == examined.settings:
            return target
        first, _, rest = read_text(target).partition("\n")
        if not first.endswith(_checksum(rest)):
            raise ClientError(
                f"{target} has other settings, which may have been written by hand: move it away, "
                "and repeat this command"
            )
    heading = f"For {system}: node {examined.node_id} of cluster {examined.cluster_id}."
    replace_file(
        target, f"# {heading} {_checksum(examined.text)}\n{examined.text}", keeps_access=True
    )
    return target


def _checksum(text: str) -> str:
    return f"Checksum as written: {crc32(text.encode()):08x}"
