"""The quorum with an event loop, real sockets and real files."""

from __future__ import annotations

import asyncio
import logging
import random
import shutil
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from voter_bench import Values

from raftlog.base.config.loading import load
from raftlog.base.environment import Environment, SystemClock
from raftlog.base.errors import (
    DiskFull,
    NotController,
    OffsetOutOfRange,
    RecordListTooLarge,
    StorageError,
)
from raftlog.base.ids import METADATA_TOPIC, NO_NODE
from raftlog.base.protocol.apis import API_VERSIONS
from raftlog.base.protocol.batches import decode_records, iterate_headers
from raftlog.node.network.listener import Listener, OsNetwork
from raftlog.node.network.peers import PeerConnection
from raftlog.node.quorum import quorum
from raftlog.node.quorum.membership import identity, missing
from raftlog.node.quorum.peers import transport
from raftlog.node.quorum.quorum import RAFT_API_KEY, Quorum
from raftlog.node.quorum.voter_set import Address
from raftlog.node.server.dispatch.router import Router
from raftlog.node.storage.disk.files import OsFiles
from tests.waiting import until

WAIT_S_MAX = 60


class Voting:
    """One voter with its listener."""

    def __init__(self, node_id: int) -> None:
        self.node_id = node_id
        self.listener: Listener
        self.port = 0
        self.quorum: Quorum
        self.values = Values()
        self.fatal: list[BaseException] = []


class Voters:
    def __init__(self, count: int, directory: Path, **settings: str) -> None:
        self.directory = directory
        self.settings = settings
        self.nodes = {node_id: Voting(node_id) for node_id in range(1, count + 1)}
        self.network = OsNetwork()
        self.starts = 0  # The seed of each voter's random source.

    async def start(self) -> Voters:
        for node in self.nodes.values():
            await self.listen(node)
        for node in self.nodes.values():
            await self.start_quorum(node)
        return self

    async def listen(self, node: Voting) -> None:
        settings = load(
            "controller.quorum.voters=1@h:1\nnode.id=1\nlisteners=CONTROLLER://h:1\n"
            "process.roles=controller"
        )
        router = Router(
            {},
            {RAFT_API_KEY: lambda context, body: node.quorum.raft_handler(context, body)},
            API_VERSIONS,
        )
        node.listener = Listener(
            self.network,
            "127.0.0.1",
            node.port,
            router.dispatch,
            listener_name="CONTROLLER",
            settings=settings,
        )
        await node.listener.start()
        node.port = node.listener.port

    async def start_quorum(
        self, node: Voting, *, cluster_id: str = "cluster", files: Any = None
    ) -> Quorum:
        voters = ",".join(
            f"{other.node_id}@127.0.0.1:{other.port}" for other in self.nodes.values()
        )
        texts = {
            "controller.quorum.voters": voters,
            "node.id": str(node.node_id),
            "listeners": f"CONTROLLER://127.0.0.1:{node.port}",
            "process.roles": "controller",
            "log.dirs": str(self.directory / str(node.node_id)),
            **self.settings,
        }
        self.starts += 1
        environment = Environment(
            SystemClock(), random.Random(self.starts), files or OsFiles(), self.network
        )
        node.values = Values()
        node.quorum = Quorum(
            settings=load(overrides=texts),
            environment=environment,
            cluster_id=cluster_id,
            state_machine=node.values,
            on_fatal=node.fatal.append,
        )
        await node.quorum.start()
        return node.quorum

    async def stop(self, node: Voting) -> None:
        await node.quorum.close()
        await node.listener.close()

    async def restart(self, node: Voting) -> None:
        await self.listen(node)
        await self.start_quorum(node)

    async def close(self) -> None:
        for node in self.nodes.values():
            await self.stop(node)

    async def leader(self) -> Voting:
        return await until(
            lambda: next(
                (node for node in self.nodes.values() if node.quorum.leadership.active), None
            )
        )

    async def commit(self, *values: bytes) -> int:
        """Propose to the leader until the values are committed, as a client would."""
        while True:
            quorum = (await self.leader()).quorum
            try:
                return await quorum.propose(values, epoch=quorum.leadership.epoch)
            except NotController:
                await asyncio.sleep(0.01)


@pytest.fixture
def directory() -> Iterator[Path]:
    path = Path(tempfile.mkdtemp())
    yield path
    shutil.rmtree(path)


def run(
    count: int, directory: Path, test: Callable[[Voters], Awaitable[None]], **settings: str
) -> None:
    async def main() -> None:
        voters = await Voters(count, directory, **settings).start()
        try:
            await test(voters)
        finally:
            await voters.close()

    asyncio.run(main())


def test_a_single_voter_leads_at_once_and_reads_its_log_again(directory: Path) -> None:
    async def test(voters: Voters) -> None:
        (node,) = voters.nodes.values()
        assert node.quorum.leadership.active, "the voter must lead when start returns"
        assert await voters.commit(b"a", b"b") == 3
        assert await voters.commit(b"c") == 4
        await voters.stop(node)
        assert node.quorum.leadership.leader_id == NO_NODE
        await voters.restart(node)
        assert node.values.records == [b"a", b"b", b"c"]
        assert node.quorum.leadership.epoch == 2

    run(1, directory, test)


@pytest.mark.parametrize("count", [3, 5], ids="count={}".format)
def test_voters_agree_and_survive_the_loss_of_their_leader(directory: Path, count: int) -> None:
    async def test(voters: Voters) -> None:
        for number in range(5):
            await voters.commit(b"%d" % number)
        dead = await voters.leader()
        lost: list[int] = []
        for node in voters.nodes.values():
            node.quorum.on_peer_closed(lost.append)
        await voters.stop(dead)
        end_offset = await voters.commit(b"after")
        assert dead.node_id in lost
        await voters.restart(dead)
        await until(
            lambda: all(node.quorum.high_watermark >= end_offset for node in voters.nodes.values())
        )
        assert {tuple(node.values.records) for node in voters.nodes.values()} == {
            (b"0", b"1", b"2", b"3", b"4", b"after")
        }
        progress = {voter.node_id: voter for voter in (await voters.leader()).quorum.describe()}
        assert set(progress) == set(voters.nodes)

    run(count, directory, test)


@pytest.mark.parametrize("node_id", [1, 2], ids="node_id={}".format)
def test_a_voter_says_why_it_waits(
    directory: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, node_id: int
) -> None:
    """Voter 2 connects to voter 1, and both say why there is no connection."""
    monkeypatch.setattr(quorum, "REPORT_MS", 50)

    async def test(voters: Voters) -> None:
        missing = voters.nodes[node_id]
        await voters.stop(missing)
        await until(
            lambda: (
                (
                    f"waiting for node {node_id} (can't connect to 127.0.0.1:{missing.port}: "
                    "Connection refused)"
                )
                in caplog.text
            )
        )
        await voters.restart(missing)

    run(2, directory, test)


def test_reading_for_observers(directory: Path) -> None:
    async def test(voters: Voters) -> None:
        quorum = voters.nodes[1].quorum
        start = quorum.high_watermark
        waiting = asyncio.ensure_future(quorum.committed_beyond(start, timeout_ms=60_000))
        await voters.commit(b"a")
        await waiting
        await voters.commit(b"b")
        content = quorum.read(0, size_bytes_max=10**6)
        assert [header.base_offset for _, header in iterate_headers(content)] == [0, 1, 2]
        assert [record.value for record in decode_records(quorum.read(1, size_bytes_max=1))] == [
            b"a"
        ]
        assert quorum.read(3, size_bytes_max=10) == b""
        with pytest.raises(OffsetOutOfRange):
            quorum.read(4, size_bytes_max=10)
        assert quorum.end_offset_for_epoch(1) == (1, 3)
        await quorum.committed_beyond(3, timeout_ms=1)

    run(1, directory, test)


def test_proposals_that_are_refused(directory: Path) -> None:
    async def test(voters: Voters) -> None:
        leader = await voters.leader()
        epoch = leader.quorum.leadership.epoch
        follower = next(node for node in voters.nodes.values() if node is not leader)
        with pytest.raises(NotController):
            await leader.quorum.propose([b"a"], epoch=epoch - 1)
        with pytest.raises(NotController):
            await follower.quorum.propose([b"a"], epoch=epoch)
        with pytest.raises(RecordListTooLarge):
            await leader.quorum.propose([b"x" * 9_000_000], epoch=epoch)

    run(3, directory, test)


def test_a_leader_without_a_majority_steps_down_and_fails_its_proposals(directory: Path) -> None:
    async def test(voters: Voters) -> None:
        leader = await voters.leader()
        for node in voters.nodes.values():
            if node is not leader:
                await voters.stop(node)
        with pytest.raises(NotController):
            await leader.quorum.propose([b"a"], epoch=leader.quorum.leadership.epoch)
        assert not leader.quorum.leadership.active
        for node in voters.nodes.values():
            if node is not leader:
                await voters.restart(node)
        await voters.commit(b"b")

    run(3, directory, test)


def test_an_early_snapshot_shortens_the_start_and_keeps_the_log(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.node.quorum.own_snapshots.EARLY_BYTES_MIN", 6000)

    async def test(voters: Voters) -> None:
        node = voters.nodes[1]
        for number in range(25):
            end_offset = await voters.commit(b"%d" % number + b"x" * 200)
        await until(lambda: node.quorum.latest_snapshot() is not None)
        records = list(node.values.records)
        await voters.stop(node)
        await voters.restart(node)
        await until(lambda: node.quorum.high_watermark >= end_offset)
        assert node.values.loaded
        assert node.values.records == records
        assert node.quorum.log_start_offset == 0

    run(1, directory, test, **{"metadata.log.max.record.bytes.between.snapshots": "10000"})


def test_a_snapshot_without_room_is_postponed(
    directory: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(*_: object) -> None:
        raise DiskFull("No space left on device")

    async def test(voters: Voters) -> None:
        with monkeypatch.context() as full:
            full.setattr("raftlog.node.quorum.disk.snapshots.SnapshotWriter.write", refuse)
            await voters.commit(b"x" * 3000)
            await until(lambda: "snapshot is postponed" in caplog.text)
        await voters.commit(b"y" * 3000)
        await until(lambda: voters.nodes[1].quorum.latest_snapshot() is not None)

    run(1, directory, test, **{"metadata.log.max.record.bytes.between.snapshots": "2048"})


def test_a_voter_far_behind_gets_a_snapshot(directory: Path) -> None:
    async def test(voters: Voters) -> None:
        await voters.commit(b"first")
        behind = next(
            node
            for node in voters.nodes.values()
            if node is not voters.nodes[1] and not node.quorum.leadership.active
        )
        await voters.stop(behind)
        for number in range(30):
            await voters.commit(b"%d" % number + b"x" * 200)
        leader = await voters.leader()
        assert leader.quorum.latest_snapshot() is not None
        assert leader.quorum.log_start_offset > 2
        end_offset = await voters.commit(b"last")
        await voters.restart(behind)
        await until(lambda: behind.quorum.high_watermark >= end_offset)
        assert behind.values.loaded
        assert behind.values.records == leader.values.records
        snapshot = leader.quorum.latest_snapshot()
        assert snapshot is not None
        data, total_bytes = leader.quorum.read_snapshot(snapshot, position=0, size_bytes_max=10**6)
        assert len(data) == total_bytes

    run(3, directory, test, **{"metadata.log.max.record.bytes.between.snapshots": "2048"})


@pytest.mark.parametrize("node_id", [1, 3], ids="node_id={}".format)
def test_a_voter_that_lost_its_disk_returns(
    directory: Path, caplog: pytest.LogCaptureFixture, node_id: int
) -> None:
    """The result does not depend on who connects: voter 3 connects to the others, they connect to
    voter 1.
    """

    async def test(voters: Voters) -> None:
        end_offset = await voters.commit(b"a")
        await until(
            lambda: all(node.quorum.high_watermark >= end_offset for node in voters.nodes.values())
        )
        wiped, *others = sorted(voters.nodes.values(), key=lambda node: node.node_id != node_id)
        await voters.stop(wiped)
        shutil.rmtree(directory / str(node_id))
        with caplog.at_level(logging.INFO, "raftlog.node.quorum"):
            await voters.restart(wiped)
            await until(
                lambda: "this node has copied the metadata log, and votes again" in caplog.messages
            )
        assert any("this node has lost its metadata log" in message for message in caplog.messages)
        assert wiped.values.records[0] == b"a"
        await voters.stop(others[0])  # A majority needs the vote of the returned voter now.
        await voters.commit(b"b")
        await voters.restart(others[0])

    run(3, directory, test)


def test_a_voter_without_its_disk_does_not_vote_while_another_is_down(
    directory: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quorum, "REPORT_MS", 500)

    async def test(voters: Voters) -> None:
        await voters.commit(b"a")
        leader = await voters.leader()
        wiped, other = (node for node in voters.nodes.values() if node is not leader)
        await voters.stop(wiped)
        await voters.stop(other)
        await until(lambda: not leader.quorum.leadership.active)
        shutil.rmtree(directory / str(wiped.node_id))
        with caplog.at_level(logging.WARNING, "raftlog.node.quorum"):
            await voters.restart(wiped)
            await until(
                lambda: any(
                    "there is no active controller" in message for message in caplog.messages
                )
            )
        assert not leader.quorum.leadership.active
        assert not wiped.quorum.leadership.active
        await voters.restart(other)
        await voters.commit(b"b")

    run(3, directory, test)


def test_the_loss_of_most_disks_does_not_start_a_new_cluster(
    directory: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two empty voters do not lead before they have met the third one. Then they say what to do."""
    monkeypatch.setattr(quorum, "REPORT_MS", 500)

    async def test(voters: Voters) -> None:
        await voters.commit(b"old")
        *lost, kept = voters.nodes.values()
        await until(lambda: kept.values.records)
        for node in voters.nodes.values():
            await voters.stop(node)
        for node in lost:
            shutil.rmtree(directory / str(node.node_id))
            await voters.restart(node)
        await until(
            lambda: any(
                "no active controller; waiting for node 3" in message for message in caplog.messages
            )
        )
        assert not any(node.quorum.leadership.active for node in lost)
        await voters.restart(kept)
        await until(lambda: any(missing.LOGS_LOST in message for message in caplog.messages))
        for node in voters.nodes.values():
            await voters.stop(node)
        log = Path(f"{METADATA_TOPIC}-0")
        (directory / "3" / log / identity.FILE).unlink()
        for node in lost:
            shutil.rmtree(directory / str(node.node_id) / log)
            shutil.copytree(directory / "3" / log, directory / str(node.node_id) / log)
        for node in voters.nodes.values():
            await voters.restart(node)
        await voters.commit(b"new")
        assert (await voters.leader()).values.records == [b"old", b"new"]

    run(3, directory, test)


def test_a_voter_of_another_cluster_is_refused(
    directory: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def test(voters: Voters) -> None:
        await voters.leader()
        stranger = next(node for node in voters.nodes.values() if not node.quorum.leadership.active)
        await stranger.quorum.close()
        with caplog.at_level(logging.WARNING, "raftlog.node.quorum"):
            await voters.start_quorum(stranger, cluster_id="other")
            await until(
                lambda: any("belongs to cluster" in record.message for record in caplog.records)
            )
        await voters.commit(b"a")

    run(3, directory, test)


@pytest.mark.parametrize("node_id", [1, 3], ids="node_id={}".format)
def test_a_directory_that_was_replaced_is_refused(
    directory: Path, caplog: pytest.LogCaptureFixture, node_id: int
) -> None:
    """It lacks its successor's votes and entries, even if it once replicated a lost log itself."""

    async def test(voters: Voters) -> None:
        node = voters.nodes[node_id]
        place = directory / str(node_id)
        await voters.commit(b"a")
        await until(lambda: all(each.values.records for each in voters.nodes.values()))
        for former in ("first", "second"):
            await voters.stop(node)
            place.rename(directory / former)
            await voters.restart(node)
            await until(lambda: node.quorum._identity.has_returned)
        await voters.stop(node)
        shutil.rmtree(place)
        (directory / "second").rename(place)
        await voters.restart(node)
        await until(
            lambda: (
                f"a process of node {node_id} has a metadata log that another one has replaced"
                in caplog.text
            )
        )
        # It connects to the others, so it hears why. With voters in the settings, voter 1 never
        # does.
        if node_id == 3:
            await until(lambda: node.fatal)
            assert "knows a newer metadata log of node 3" in str(node.fatal[0])
        assert node.quorum.leadership.leader_id == NO_NODE or node.fatal

    run(3, directory, test)


def test_a_new_directory_learns_which_directories_were_replaced(directory: Path) -> None:
    """Otherwise it would admit the old directory of voter 2, and treat the new one as replaced."""

    async def test(voters: Voters) -> None:
        await voters.commit(b"a")
        await until(lambda: all(each.values.records for each in voters.nodes.values()))
        for node in (voters.nodes[2], voters.nodes[1]):
            node_id = node.quorum._settings.node_id
            await voters.stop(node)
            (directory / str(node_id)).rename(directory / f"former {node_id}")
            await voters.restart(node)
            await until(lambda node=node: node.quorum._identity.has_returned)
        node = voters.nodes[2]
        successor = node.quorum._identity.own
        await voters.stop(node)
        shutil.rmtree(directory / "2")
        (directory / "former 2").rename(directory / "2")
        await voters.restart(node)
        await until(lambda: node.fatal)
        assert "node 1 knows a newer metadata log of node 2" in str(node.fatal[0])
        assert voters.nodes[1].quorum._identity.known(2) == successor

    run(3, directory, test)


def test_a_disk_error_stops_only_its_voter(directory: Path) -> None:
    class FailingFiles(OsFiles):
        failing = False

        def replace(self, path: str, content: bytes) -> None:
            if self.failing:
                raise StorageError(f"can't write {path}: injected")
            super().replace(path, content)

    async def test(voters: Voters) -> None:
        leader = await voters.leader()
        node = next(node for node in voters.nodes.values() if node is not leader)
        await node.quorum.close()
        files = FailingFiles()
        await voters.start_quorum(node, files=files)
        await until(lambda: node.quorum.leadership.leader_id == leader.node_id)
        files.failing = True
        await voters.stop(leader)
        await until(lambda: node.fatal)
        files.failing = False
        assert isinstance(node.fatal[0], StorageError)
        with pytest.raises(NotController):
            await node.quorum.propose([b"a"], epoch=1)
        await voters.restart(leader)
        await voters.commit(b"b")

    run(3, directory, test)


def test_peers_that_are_not_voters_are_refused(directory: Path) -> None:
    async def test(voters: Voters) -> None:
        await voters.commit(b"a")
        peer = await PeerConnection.open(
            voters.network, "127.0.0.1", voters.nodes[1].port, client_id="x", timeout_ms=60_000
        )
        answer = await peer.request_raw(RAFT_API_KEY, 0, [b"hello?"], timeout_ms=60_000)
        assert b"not a hello" in bytes(answer)
        peer.close()
        await voters.commit(b"b")

    run(3, directory, test)


def test_a_malformed_frame_closes_the_connection_and_the_voters_reconnect(
    directory: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def test(voters: Voters) -> None:
        await voters.commit(b"a")
        speaker = voters.nodes[3]
        link = speaker.quorum._links._links[1]
        with caplog.at_level(logging.WARNING, "raftlog.node.quorum"):
            frame = bytearray(link.sender.encode({"type": "response_vote", "term": 1}))
            link.send([frame[:-3]])
            await asyncio.wait_for(link.lost.wait(), WAIT_S_MAX)
        (line,) = [
            record.message
            for record in caplog.records
            if record.name == "raftlog.node.quorum.peers.transport"
        ]
        assert line.startswith("closing the connection to the controller on node 3")
        await until(lambda: 1 in speaker.quorum._links._links)
        await voters.commit(b"b")

    run(3, directory, test)


@pytest.mark.parametrize("node_id", [1, 2], ids="node_id={}".format)
def test_voters_connect_once_a_full_disk_has_room_again(
    directory: Path, caplog: pytest.LogCaptureFixture, node_id: int
) -> None:
    """Voter 2 connects to voter 1.

    Each stores the other's id first, and neither may give up if it can't.
    """

    class FullFiles(OsFiles):
        refused = 0

        def replace(self, path: str, content: bytes) -> None:
            if path.endswith(identity.FILE) and self.exists(path) and self.refused < 3:
                self.refused += 1
                raise StorageError(f"can't write {path}: No space left on device")
            super().replace(path, content)

    async def test(voters: Voters) -> None:
        node = voters.nodes[node_id]
        await node.quorum.close()
        shutil.rmtree(directory / str(node_id))
        files = FullFiles()
        await voters.start_quorum(node, files=files)
        await until(
            lambda: (
                files.refused == 3
                and not node.quorum._identity.has_lost_log
                and node.quorum._links._links
            )
        )
        await voters.commit(b"a")

    run(2, directory, test)
    assert not [record for record in caplog.records if record.exc_info], (
        "a full disk is no bug, so the log must have no traceback"
    )


def test_an_unexpected_error_does_not_end_the_attempts_to_connect(
    directory: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without this connection there would be no leader until a restart."""
    monkeypatch.setattr(quorum, "REPORT_MS", 20)
    connect = transport.Links.connect
    attempts = []

    async def fail_at_first(self: transport.Links, address: Address) -> PeerConnection:
        attempts.append(address)
        if len(attempts) < 10:
            # As ssl for some truststores.
            raise TypeError("cadata should be an ASCII string or a bytes-like object")
        return await connect(self, address)

    monkeypatch.setattr(transport.Links, "connect", fail_at_first)

    async def test(voters: Voters) -> None:
        await voters.commit(b"a")

    run(2, directory, test)
    lines = [
        record.message
        for record in caplog.records
        if "can't connect to the controller on node 1" in record.message
    ]
    assert lines == [
        (
            "can't connect to the controller on node 1: TypeError: "
            "cadata should be an ASCII string or a bytes-like object"
        )
    ]
    assert any("waiting for node 1 (TypeError" in record.message for record in caplog.records)
