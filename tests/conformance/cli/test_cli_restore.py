"""Records that an unclean election removes are set aside.

The first command that `doctor` or the node prints brings them back.
"""

from __future__ import annotations

import json
import shlex
import shutil
from pathlib import Path

import pytest
from command_line import CommandLine, unique
from raftlog_cli.main import run

from raftlog.base.ids import TopicPartition, format_uuid
from raftlog.base.protocol.batches import Compression, Record, decode_batch, encode_batch
from raftlog.clients.admin.queries.offsets import delete_records
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.node.server.metrics.families import FIGURES
from raftlog.testing import Cluster

pytestmark = pytest.mark.failover

NOW_MS = 1_700_000_000_000
IGNORED = ("--ignore", "disk-space", "--ignore", "leadership", "--ignore", "durability")
SAMPLE = Path(__file__).parents[2] / "released" / "aside-1"


def record(value: str, key: str = "k", timestamp_ms: int = NOW_MS) -> Record:
    return Record(
        0, timestamp_ms, key.encode(), value.encode(), (("from", b"test"), ("nothing", None))
    )


def write(cluster: Cluster, topic: str, *records: Record) -> None:
    with Brokers(Session(cluster.bootstrap_servers, timeout_s=60)) as brokers:
        PartitionClient(brokers, TopicPartition(topic, 0)).write(records, Compression.NONE)


def read(cluster: Cluster, topic: str, partition: int = 0) -> list[Record]:
    with Brokers(Session(cluster.bootstrap_servers, timeout_s=60)) as brokers:
        client = PartitionClient(brokers, TopicPartition(topic, partition))
        return [
            each._replace(offset=0)
            for _, batch in client.batches(client.offsets())
            for each in decode_batch(batch)
        ]


def set_aside_bytes(cluster: Cluster) -> float:
    (figure,) = [read for name, _, read in FIGURES if name == "kafka_log_set_aside_bytes"]
    return cluster.run(lambda: sum(map(figure, cluster.running_nodes)))


@pytest.mark.parametrize("adviser", ["doctor", "doctor DIR", "log"])
def test_the_first_advice_brings_all_records_back(
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
    adviser: str,
) -> None:
    with Cluster(3, directory=str(tmp_path / "it's here")) as cluster:
        cli = CommandLine(cluster, capfd)
        cluster.create_topic("t", replicas=2, config={"min.insync.replicas": 1, "retention.ms": -1})
        first = cluster.leader_of("t")
        (second,) = set(cluster.in_sync_replicas("t")) - {first}
        records = [record("shared"), record("lost"), record("lost"), record("also lost")]
        write(cluster, "t", records[0])
        cluster.stop(second)
        write(cluster, "t", *records[1:])
        cluster.kill(first)
        cluster.restart(second)
        cluster.wait_until(lambda: cluster.run(cluster.newest_image).partition(("t", 0)).leader < 0)
        cli("topics", "elect-leaders", "t", "--unclean", "--yes")
        cluster.restart(first)
        cluster.wait_until(lambda: len(cluster.in_sync_replicas("t")) == 2)
        assert read(cluster, "t") == records[:1]
        assert set_aside_bytes(cluster) > 0

        (path,) = tmp_path.glob("**/aside+t-0.*-stray")
        assert "'also lost'" in cli("log", "dump", str(path))
        if adviser == "log":
            (advice,) = [
                each.getMessage().partition("run: ")[2]
                for each in caplog.records
                if "were set aside" in each.getMessage()
            ]
        else:
            found = cli.json(
                "doctor",
                *([str(path.parent)] if adviser == "doctor DIR" else []),
                *IGNORED,
                status=1,
            )
            advice = found["findings"][0]["cures"][0]["command"]
        for _ in range(2):
            assert run(shlex.split(advice)[1:]) == 0
            assert read(cluster, "t") == records
        capfd.readouterr()
        assert set_aside_bytes(cluster) == 0
        diagnosis = cli.json("doctor", *IGNORED)
        assert diagnosis["findings"] == []
        assert diagnosis["skipped"] == []
        cli("log", "discard", "--yes", str(path))
        assert not list(path.parent.glob("aside+*"))


@pytest.fixture
def sample(tmp_path: Path) -> str:
    """Version 1 of the format: a=1, b=1, an aborted and a committed transaction, a=2, and an open
    transaction, all of partition 3.
    """
    (stored,) = SAMPLE.iterdir()
    return str(shutil.copytree(stored, tmp_path / stored.name))


def values(cli: CommandLine, topic: str, partition: int = 0) -> list[str]:
    return [
        f"{each.key.decode()}={each.value.decode()}" for each in read(cli.cluster, topic, partition)
    ]


def test_transactions_and_repeated_runs(cli: CommandLine, sample: str, tmp_path: Path) -> None:
    topic = unique("restored")
    cli("topics", "create", topic, "-p", "1", "-c", "retention.ms=-1")
    assert cli.errors("log", "restore", sample, "-t", topic) == [
        f"topic {topic} has no partition 3; choose one with --partition"
    ]
    write(cli.cluster, topic, record("1", "b"))  # Its producer has sent it again.
    restore = ("log", "restore", sample, "-t", topic, "-p", "0")
    assert "--open-transactions write" in cli.errors(*restore)[0]
    assert not Path(sample, "restored.json").exists()
    assert values(cli, topic) == ["b=1", "a=1", "c=committed", "a=2"]
    other_replica = str(shutil.copytree(sample, tmp_path / "other" / Path(sample).name))
    counts = cli.json("log", "restore", other_replica, *restore[3:], "--open-transactions", "write")
    assert [counts[name] for name in ("written", "present", "aborted", "undecided")] == [1, 4, 1, 0]
    assert values(cli, topic) == ["b=1", "a=1", "c=committed", "a=2", "d=open"]
    assert read(cli.cluster, topic)[1] == record("1", "a")


def test_a_compacted_topic_keeps_its_newer_values(cli: CommandLine, sample: str) -> None:
    topic = unique("compacted")
    cli("topics", "create", topic, "-p", "1", "-c", "cleanup.policy=compact")
    write(cli.cluster, topic, record("2", "a"), record("new", "b", NOW_MS + 1))
    cli("log", "restore", sample, "-t", topic, "-p", "0", "--open-transactions", "skip")
    assert values(cli, topic) == ["a=2", "b=new", "c=committed"]
    assert Path(sample, "restored.json").exists()


def test_a_topic_that_the_metadata_has_lost_is_created(cli: CommandLine, sample: str) -> None:
    assert (
        run(
            [
                "-b",
                cli.cluster.bootstrap_servers,
                "log",
                "restore",
                sample,
                "--open-transactions",
                "skip",
            ]
        )
        == 0
    )
    assert values(cli, "flights", 3) == ["a=1", "b=1", "c=committed", "a=2"]


def directory_with(parent: Path, topic: str, number: int, *batches: bytes) -> str:
    """Return a directory with these batches of one record each, set aside at the time `number`."""
    path = parent / f"aside+{topic}-0.{9 - number:032}-stray"
    path.mkdir()
    for offset, batch in enumerate(batches):
        (path / f"{offset:020}.log").write_bytes(offset.to_bytes(8) + batch[8:])
    about = {
        "version": 1,
        "topic": topic,
        "partition": 0,
        "topic_id": "",
        "start_offset": 0,
        "end_offset": len(batches),
    }
    (path / "aside.json").write_text(
        json.dumps(
            about | {"size_bytes": sum(map(len, batches)), "time_ms": number, "reason": "test"}
        )
    )
    return str(path)


@pytest.mark.parametrize("is_one_command", [False, True], ids=["two-commands", "one-command"])
def test_in_its_own_compacted_partition_a_later_write_wins_whatever_its_timestamp(
    cli: CommandLine, tmp_path: Path, is_one_command: bool
) -> None:
    topic = unique("own")
    cli("topics", "create", topic, "-p", "1", "-c", "cleanup.policy=compact")
    write(cli.cluster, topic, record("current", "a", NOW_MS - 1000))
    first = directory_with(
        tmp_path, topic, 1, encode_batch([record("stale", "a")]), encode_batch([record("1", "b")])
    )
    second = directory_with(tmp_path, topic, 2, encode_batch([record("2", "b", NOW_MS + 1)]))
    for directories in [(second, first)] if is_one_command else [(first,), (second,)]:
        cli("log", "restore", *directories)
    assert values(cli, topic) == ["a=current", "b=1", "b=2"]


@pytest.mark.parametrize(
    "offset", [0, 1, 2], ids=["first-segment", "middle-segment", "last-segment"]
)
def test_a_directory_that_has_lost_a_segment_does_not_count_as_restored(
    cli: CommandLine, tmp_path: Path, offset: int
) -> None:
    topic = unique("short")
    cli("topics", "create", topic, "-p", "1", "-c", "retention.ms=-1")
    path = directory_with(tmp_path, topic, 1, *(encode_batch([record(value)]) for value in "abc"))
    Path(path, f"{offset:020}.log").write_bytes(b"")
    assert f"lacks offsets {offset} to {offset};" in cli.errors("log", "restore", path)[0]
    assert len(values(cli, topic)) == 2
    assert not Path(path, "restored.json").exists()


def test_deleted_records_come_back_only_on_request(cli: CommandLine, tmp_path: Path) -> None:
    name = TopicPartition(unique("deleted"), 0)
    cli("topics", "create", name.topic, "-p", "1", "-c", "retention.ms=-1")
    for value in "ab":
        write(cli.cluster, name.topic, record(value))
    with Brokers(Session(cli.cluster.bootstrap_servers, timeout_s=60)) as brokers:
        client = PartitionClient(brokers, name)
        batches = [bytes(batch) for _, batch in client.batches(range(2))]
        assert client.shared_end({0: 3, 7: 4}) == 2
        assert delete_records(brokers, {name: 1}) == {name: 1}
        (topic,) = brokers.metadata([name.topic]).topics
    path = directory_with(tmp_path, name.topic, 1, *batches, encode_batch([record("lost")]))
    about = Path(path, "aside.json")
    about.write_text(about.read_text().replace('""', f'"{format_uuid(topic.topic_id)}"'))

    counts = cli.json("log", "restore", path)
    assert [counts[each] for each in ("deleted", "present", "written")] == [1, 1, 1]
    assert values(cli, name.topic) == ["k=b", "k=lost"]
    cli("log", "restore", path, "--with-deleted")
    assert values(cli, name.topic) == ["k=b", "k=lost", "k=a"]


def test_a_batch_is_unpacked_only_up_to_the_limit(cli: CommandLine, tmp_path: Path) -> None:
    topic = unique("large")
    cli("topics", "create", topic, "-p", "1", "-c", "retention.ms=-1")
    path = directory_with(
        tmp_path, topic, 1, encode_batch([record("a" * 2**20)], compression=Compression.ZSTD)
    )
    for command in ("dump", "restore"):
        assert (
            "unpacks to more than 1 MiB"
            in cli.errors("log", command, path, "--max-batch-mib", "1")[0]
        )
    cli("log", "restore", path)
    assert values(cli, topic) == ["k=" + "a" * 2**20]
    assert (
        "can't be compared with"
        in cli.errors("log", "restore", directory_with(tmp_path, topic, 2), "--max-batch-mib", "1")[
            0
        ]
    )


def test_bad_directories_get_one_clear_error(cli: CommandLine, sample: str, tmp_path: Path) -> None:
    for command in ("restore", "discard"):
        assert "no such directory" in cli.errors("log", command, str(tmp_path / "missing"))[0]
        assert "has no records that were set aside" in cli.errors("log", command, str(tmp_path))[0]
    topic = unique("torn")
    cli("topics", "create", topic, "-p", "1", "-c", "retention.ms=-1")
    (segment,) = Path(sample).glob("*.log")
    segment.write_bytes(segment.read_bytes()[:-1])
    assert (
        "the rest of it was not restored"
        in cli.errors("log", "restore", sample, "-t", topic, "-p", "0")[0]
    )
    assert len(values(cli, topic)) == 4
    assert not Path(sample, "restored.json").exists()
    Path(sample, "aside.json").write_text('{"version": 2}')
    assert "this release reads version 1" in cli.errors("log", "discard", sample)[0]
