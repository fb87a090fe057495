"""A node under a service manager or in a container.

The tests cover notifications, exit statuses, probes, variables and empty volumes.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import urllib.error
import urllib.request
import uuid
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from raftlog_cli.main import run

from raftlog.base.config.loading import load
from raftlog.base.config.node import KEYS
from raftlog.base.config.variables import settings_in, variable_of
from raftlog.base.errors import ConfigError
from raftlog.node.broker.cluster.metadata_fetcher import MetadataFetcher
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.network.listener import OsNetwork
from raftlog.node.network.peer_login import PeerLogin
from raftlog.node.network.peers import PeerConnection, PeerUnreachable
from raftlog.node.quorum.membership.missing import Missing, MissingReports
from raftlog.node.server.service.answering import WaitingVoter
from raftlog.node.server.service.asking import (
    ControllerAnswer,
    Reply,
    Silence,
    Waiting,
    ask_controllers,
)
from raftlog.node.server.service.managed import ManagedNode, ServiceOptions
from raftlog.node.server.service.volumes import Evidence, decide, is_empty, is_known
from raftlog.node.storage.disk.files import OsFiles
from raftlog.ops.local.files.node_files import found_cluster_id
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.failover

THREE = {
    "RAFTLOG_CONTROLLER_QUORUM_VOTERS": "0@a:2,1@b:2,2@c:2",
    "RAFTLOG_LISTENERS": "PLAINTEXT://h:1,CONTROLLER://h:2",
}
OF_KUBERNETES = {
    f"RAFTLOG{service}_{end}": text
    for service in ("", "_HEADLESS", "_0", "_LISTENER_NAME_X")
    for end, text in {
        "SERVICE_HOST": "10.0.0.1",
        "SERVICE_PORT": "9092",
        "SERVICE_PORT_TCP_KAFKA": "9092",
        "PORT": "tcp://10.0.0.1:9092",
        "PORT_9092_TCP": "tcp://10.0.0.1:9092",
        "PORT_9092_TCP_PROTO": "tcp",
        "PORT_9092_TCP_PORT": "9092",
        "PORT_53_UDP_ADDR": "fd00::1",
    }.items()
}
# The node opens and closes its logs only when the test has written a line.
SLOW_DISK = """
import asyncio, sys
from raftlog.node.storage.manager import LogManager
from raftlog_cli.main import main

def slow(work):
    async def after_a_line(*arguments, **options):
        await asyncio.to_thread(sys.stdin.readline)
        await work(*arguments, **options)
    return after_a_line

LogManager.open, LogManager.close = slow(LogManager.open), slow(LogManager.close)
main()
"""


class Manager:
    """Starts nodes, and gets their notifications as systemd does."""

    def __init__(self, directory: Path) -> None:
        self._name = f"raftlog-test-{uuid.uuid4()}"
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(f"\0{self._name}")
        self._socket.settimeout(WAIT_S)
        self._processes: list[subprocess.Popen[str]] = []
        # Bound, but not listening: a node can use the port, and no other test gets it.
        self._held = [socket.socket() for _ in range(5)]
        for held in self._held:
            held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            held.bind(("127.0.0.1", 0))
        self.clients, self.controller, self.health, *self.others = (
            f"127.0.0.1:{held.getsockname()[1]}" for held in self._held
        )
        self.directory = directory

    def prepare(self, voters: str) -> None:
        options = [
            "--node-id",
            "1",
            "--voters",
            voters,
            "--listener",
            self.clients,
            "--set",
            "metrics.listener=",
        ]
        assert run(["quorum", "init", *options, "--dir", str(self.directory)]) == 0

    def prepare_second(self, voters: str, number: int, *, cluster_id: str | None = None) -> Path:
        """Prepare a node with the id 2 at one of the other addresses, and return its directory."""
        directory = self.directory.with_name(f"second-{number}")
        cluster_id = cluster_id or found_cluster_id(self.directory / "data")
        options = [
            "--node-id",
            "2",
            "--voters",
            voters,
            "--listener",
            self.others[number],
            "--set",
            "metrics.listener=",
        ]
        assert (
            run(
                [
                    "quorum",
                    "init",
                    *options,
                    "--cluster-id",
                    str(cluster_id),
                    "--dir",
                    str(directory),
                ]
            )
            == 0
        )
        return directory

    def start(
        self,
        *options: str,
        directory: Path | None = None,
        program: tuple[str, ...] = ("-m", "raftlog_cli"),
    ) -> subprocess.Popen[str]:
        command = [
            sys.executable,
            *program,
            "start",
            "-c",
            str((directory or self.directory) / "server.properties"),
            *options,
        ]
        variables = (
            os.environ
            | OF_KUBERNETES
            | {"NOTIFY_SOCKET": f"@{self._name}", "WATCHDOG_USEC": "200000"}
        )
        self._processes.append(
            subprocess.Popen(
                command, env=variables, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True
            )
        )
        return self._processes[-1]

    def receive(self) -> dict[str, str]:
        return dict(line.split("=", 1) for line in self._socket.recv(4096).decode().splitlines())

    def has_more(self) -> bool:
        self._socket.setblocking(False)
        try:
            return bool(self._socket.recv(4096, socket.MSG_PEEK))
        except BlockingIOError:
            return False
        finally:
            self._socket.settimeout(WAIT_S)

    def probe(self, path: str) -> tuple[int, str]:
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
                f"http://{self.health}{path}", timeout=WAIT_S
            ) as response:
                return response.status, response.read().decode().strip()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode().strip()

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()
        for held in (self._socket, *self._held):
            held.close()


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[Manager]:
    if sys.platform != "linux":
        pytest.skip("systemd's sockets exist only on Linux")
    created = Manager(tmp_path / "node")
    yield created
    created.close()


def test_the_watchdog_watches_only_between_recovery_and_stop(manager: Manager) -> None:
    # The other machines do not boot.
    manager.prepare(f"1@{manager.controller},2@{manager.others[0]},3@{manager.others[1]}")
    node = manager.start("--health-listener", manager.health, program=("-c", SLOW_DISK))
    assert node.stdin is not None
    assert manager.receive() == {"STATUS": "opening its logs"}
    assert [manager.probe(path)[0] for path in ("/alive", "/ready", "/metrics")] == [200, 503, 404]
    assert not manager.has_more()
    print(file=node.stdin, flush=True)
    assert manager.receive() == {"READY": "1"}
    for _ in range(3):
        assert manager.receive() == {"WATCHDOG": "1", "STATUS": "waiting for the quorum"}
    node.send_signal(signal.SIGTERM)
    assert eventually(lambda: "STOPPING" in (sent := manager.receive()) and sent) == {
        "STOPPING": "1",
        "STATUS": "stopping",
        "WATCHDOG_USEC": "0",
    }
    assert (manager.probe("/alive"), manager.probe("/ready")) == (
        (200, "stopping"),
        (503, "stopping"),
    )
    node.communicate("\n", timeout=WAIT_S)
    assert node.returncode == 0
    assert not manager.has_more()
    assert (manager.directory / "data" / ".kafka_cleanshutdown").exists()


def test_only_failures_that_a_restart_can_fix_have_status_1(manager: Manager) -> None:
    manager.prepare(f"1@{manager.controller}")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        busy = manager.start("--health-listener", f"127.0.0.1:{taken.getsockname()[1]}")
        assert "--health-listener: can't listen on" in busy.communicate(timeout=WAIT_S)[1]
        assert busy.returncode == 1
    empty = manager.start("--set", f"log.dirs={manager.directory / 'unmounted'}")
    assert "is not prepared" in empty.communicate(timeout=WAIT_S)[1]
    assert empty.returncode == 2


def test_a_broker_of_another_cluster_is_not_restarted(manager: Manager) -> None:
    manager.prepare(f"1@{manager.controller}")
    manager.start()
    stranger = manager.start(
        directory=manager.prepare_second(
            f"1@{manager.controller}", 0, cluster_id="4L6g3nShT-eMCtK--X86sw"
        )
    )
    eventually(lambda: manager.receive() and stranger.poll() is not None)
    assert "wrong cluster id" in stranger.communicate()[1]
    assert stranger.returncode == 2


@pytest.mark.long
def test_a_broker_that_was_replaced_is_not_restarted(manager: Manager) -> None:
    manager.prepare(f"1@{manager.controller}")
    manager.start()
    brokers = []
    for number in (0, 1):
        brokers.append(
            broker := manager.start(
                directory=manager.prepare_second(f"1@{manager.controller}", number)
            )
        )
        assert broker.stderr is not None
        assert any("accepts requests" in line for line in broker.stderr)
        brokers[0].send_signal(signal.SIGCONT if number else signal.SIGSTOP)
    eventually(lambda: manager.receive() and brokers[0].poll() is not None)
    assert "This process was replaced" in brokers[0].communicate()[1]
    assert brokers[0].returncode == 2


def test_a_node_with_a_metadata_snapshot_outwaits_the_other_machines(manager: Manager) -> None:
    voters = f"1@{manager.controller},2@{manager.others[0]}"
    manager.prepare(voters)
    often = ("--set", "metadata.log.max.record.bytes.between.snapshots=1")
    nodes = [
        manager.start(*often),
        manager.start(*often, directory=manager.prepare_second(voters, 1)),
    ]
    log = manager.directory / "data" / "__cluster_metadata-0"
    eventually(
        lambda: (
            manager.receive().get("STATUS") == "ready"
            and any(int(path.name[:20]) > 1 for path in log.glob("0*.checkpoint"))
        )
    )
    for node in nodes:
        node.kill()
        node.wait()
    while manager.has_more():
        manager.receive()
    alone = manager.start("--set", "initial.broker.registration.timeout.ms=50")
    assert alone.stderr is not None
    assert (
        len(list(islice((line for line in alone.stderr if "it continues to wait" in line), 2))) == 2
    )


def test_ready_waits_once_for_replicas_that_can_catch_up() -> None:
    partition = SimpleNamespace(replicas=(1, 2), isr=(2,), adding=(), leader=2)
    registration = SimpleNamespace(fenced=False)
    offline = set[Any]()
    image = SimpleNamespace(
        topics={"t": SimpleNamespace(name="t", partitions={0: partition})},
        brokers={1: registration},
    )
    broker = SimpleNamespace(replicas=SimpleNamespace(is_offline=offline.__contains__))
    node: Any = SimpleNamespace(
        node_id=1, is_ready=True, controller=None, broker=broker, image=image
    )

    def started() -> ManagedNode:
        managed = ManagedNode(node, node, ServiceOptions())
        managed._phase = None
        return managed

    managed = started()
    assert managed.state() == "catching up"
    for name, value in (("leader", -1), ("adding", (1,)), ("isr", (1, 2))):
        before = getattr(partition, name)
        setattr(partition, name, value)
        assert started().state() == managed.state() == "ready"
        setattr(partition, name, before)
    assert (started().state(), managed.state()) == ("catching up", "ready")
    offline.add(("t", 0))
    assert started().state() == "ready"
    registration.fenced = True
    assert managed.state() == "fenced"


def test_variables_of_kubernetes_are_ignored_and_all_settings_are_not() -> None:
    assert settings_in(OF_KUBERNETES) == {}
    assert settings_in({variable_of(name): "1" for name in KEYS}).keys() == KEYS.keys()


@pytest.mark.parametrize(
    ("variable", "hint"),
    [
        ("RAFTLOG_PORT", ""),
        ("RAFTLOG_SERVICE", ""),
        ("RAFTLOG_LOG_DIRSS", "RAFTLOG_LOG_DIRS"),
        ("RAFTLOG_NEW_CLUSTR_AT", "RAFTLOG_NEW_CLUSTER_AT"),
        ("RAFTLOG_LISTENER_NAME_CONTROLLER_SSL_CLIENT_AUT", ""),
    ],
)
def test_a_mistyped_variable_is_refused(variable: str, hint: str) -> None:
    with pytest.raises(ConfigError, match=f"{variable} is not a setting.*{hint}"):
        load(environ=THREE | OF_KUBERNETES | {variable: "9092"}, host_name="raftlog-0")


@pytest.mark.parametrize(
    "name",
    [
        "listener.name.controller.ssl.client.auth",
        "listener.name.sasl_ssl.ssl.client.auth",
        "listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config",
    ],
)
def test_settings_of_one_listener_have_variables(name: str) -> None:
    assert settings_in({variable_of(name): "x"}) == {name: "x"}


def test_the_id_and_the_roles_follow_from_the_host_name() -> None:
    controller, broker = (
        load(environ=THREE, host_name=name)
        for name in ("shop-7-raftlog-2.example-1.com", "raftlog-10")
    )
    assert (controller.node_id, controller.is_controller, broker.node_id, broker.process_roles) == (
        2,
        True,
        10,
        ("broker",),
    )
    assert load(environ=THREE | {"RAFTLOG_NODE_ID": "1"}, host_name="raftlog-5").node_id == 1
    with pytest.raises(ConfigError, match="set RAFTLOG_NODE_ID"):
        load(environ=THREE, host_name="3f2a91")
    with pytest.raises(ConfigError, match=r"'node\.id' is missing"):
        load(environ=THREE)


@pytest.mark.parametrize(
    "options",
    [("--new-cluster-at", text) for text in ("now", "true", "12:00", "2026-01-31T12:00")]
    + [("--health-listener", "9405"), ("-c", "x", "--new-cluster-at", "2026-01-31T12:00Z")],
)
def test_wrong_options_are_refused(
    options: tuple[str, ...], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("RAFTLOG_CONTROLLER_QUORUM_VOTERS", "1@127.0.0.1:1")
    assert run(["start", *options]) == 2
    assert capsys.readouterr().err.startswith(f"raftlog: {options[-2]} ")


VOTERS = frozenset({0, 1, 2})
SILENT = Silence("refused")
SOLE = THREE | {"RAFTLOG_CONTROLLER_QUORUM_VOTERS": "0@a:2"}


def founded(node_id: int, cluster_id: str = "A") -> ControllerAnswer:
    return ControllerAnswer(node_id, cluster_id, VOTERS, False)


def working(node_id: int, voters: frozenset[int] = VOTERS) -> ControllerAnswer:
    return ControllerAnswer(node_id, "A", voters, True, True)


@pytest.mark.parametrize(
    ("node_id", "replies", "evidence", "while_founding", "later"),
    [
        pytest.param(
            0,
            [Waiting(1), Waiting(2)],
            Evidence(has_listened=False),
            "new",
            None,
            id="first-bootstraps",
        ),
        pytest.param(
            0, [Waiting(1), SILENT], Evidence(), None, None, id="first-waits-for-silent-voter"
        ),
        # An outdated name leads to another node.
        pytest.param(
            0, [Waiting(1), Waiting(1)], Evidence(), None, None, id="two-names-of-one-node"
        ),
        pytest.param(
            0,
            [Waiting(1), Waiting(2)],
            Evidence(seen_working="A"),
            None,
            None,
            id="first-has-seen-a-cluster",
        ),
        pytest.param(
            0,
            [Waiting(1), Waiting(2)],
            Evidence(is_dialled=True),
            None,
            None,
            id="first-was-dialled",
        ),
        pytest.param(
            1, [Waiting(0), Waiting(2)], Evidence(), None, None, id="second-never-bootstraps"
        ),
        pytest.param(
            1,
            [founded(0), Waiting(2)],
            Evidence(is_dialled=True),
            "A",
            None,
            id="second-joins-new-cluster",
        ),
        pytest.param(
            1, [founded(0), SILENT], Evidence(), None, None, id="second-waits-for-silent-voter"
        ),
        pytest.param(
            1,
            [founded(0, "B"), Waiting(2)],
            Evidence(seen_working="A"),
            None,
            None,
            id="other-cluster-than-seen",
        ),
        pytest.param(
            1,
            [founded(0, "B"), SILENT],
            Evidence(seen_working="A", is_accepted=True),
            None,
            None,
            id="accepted-but-other-cluster",
        ),
        pytest.param(
            1,
            [SILENT, SILENT],
            Evidence(seen_working="A", is_accepted=True),
            "A",
            "A",
            id="accepted-with-seen-cluster",
        ),
        pytest.param(
            1,
            [working(0), SILENT],
            Evidence(is_accepted=True),
            "A",
            "A",
            id="accepted-with-working-cluster",
        ),
        pytest.param(
            1,
            [working(0), SILENT],
            Evidence(is_accepted=True, accepted_cluster_id="B"),
            None,
            None,
            id="accepted-for-another-cluster",
        ),
        pytest.param(
            0, [founded(1), Waiting(2)], Evidence(), "A", None, id="first-joins-new-cluster"
        ),
        pytest.param(0, [working(1), SILENT], Evidence(), None, None, id="first-lost-its-volume"),
        pytest.param(
            1,
            [founded(0), working(2)],
            Evidence(is_known=False),
            None,
            None,
            id="voter-of-working-cluster",
        ),
        pytest.param(
            1, [founded(0, "B"), working(2)], Evidence(), None, None, id="conflicting-clusters"
        ),
        pytest.param(
            1,
            [working(0, frozenset({0})), founded(2)],
            Evidence(is_known=False),
            "A",
            "A",
            id="not-yet-a-voter",
        ),
        pytest.param(
            1,
            [working(0, frozenset({0})), Waiting(2)],
            Evidence(),
            None,
            None,
            id="not-a-voter-but-maybe-known",
        ),
        pytest.param(
            3,
            [Waiting(0), Waiting(1), Waiting(2)],
            Evidence(),
            None,
            None,
            id="broker-before-bootstrap",
        ),
        pytest.param(
            3,
            [founded(0), founded(1), founded(2)],
            Evidence(),
            None,
            None,
            id="broker-before-cluster-works",
        ),
        pytest.param(
            3, [working(0), SILENT, SILENT], Evidence(), None, None, id="broker-maybe-known"
        ),
        pytest.param(
            3,
            [working(0), working(1), SILENT],
            Evidence(is_known=True),
            None,
            None,
            id="broker-known",
        ),
        pytest.param(
            3, [working(0), working(1), SILENT], Evidence(is_known=False), "A", "A", id="broker-new"
        ),
        pytest.param(
            3,
            [working(0, VOTERS | {3})],
            Evidence(is_known=False),
            None,
            None,
            id="broker-is-a-voter",
        ),
    ],
)
def test_who_prepares_a_volume(
    node_id: int,
    replies: list[Reply],
    evidence: Evidence,
    while_founding: str | None,
    later: str | None,
) -> None:
    settings = load(environ=THREE, host_name=f"raftlog-{node_id}")
    found = [
        decide(settings, replies, evidence._replace(may_found=may_found)).cluster_id
        for may_found in (True, False)
    ]
    assert ["new" if len(cluster_id or "") == 22 else cluster_id for cluster_id in found] == [
        while_founding,
        later,
    ]


@pytest.mark.parametrize(
    ("evidence", "prepares", "reason"),
    [
        (Evidence(may_found=True), True, "founding"),
        (Evidence(may_found=True, has_listened=False), False, "listens for other controllers"),
        (Evidence(may_found=True, is_dialled=True), False, "name all controllers"),
        (Evidence(may_found=True, is_observed=True), False, "--cluster-id"),
        (Evidence(), False, "--cluster-id"),
        (Evidence(is_accepted=True), False, "accepted, but no controller tells the id"),
        (
            Evidence(is_accepted=True, accepted_cluster_id="A", is_dialled=True),
            False,
            "name all controllers",
        ),
        (
            Evidence(is_accepted=True, accepted_cluster_id="A", has_listened=False),
            False,
            "listens for other controllers",
        ),
        (Evidence(is_accepted=True, accepted_cluster_id="A", is_observed=True), True, "accepted"),
    ],
)
def test_a_sole_voter_may_have_had_a_larger_quorum(
    evidence: Evidence, prepares: bool, reason: str
) -> None:
    verdict = decide(load(environ=SOLE, host_name="raftlog-0"), [], evidence)
    assert (verdict.cluster_id is not None) == prepares
    assert reason in verdict.reason


def test_a_controller_that_only_the_variable_names_is_told_how_to_vote() -> None:
    verdict = decide(
        load(environ=THREE, host_name="raftlog-1"),
        [working(0, frozenset({0})), SILENT],
        Evidence(is_known=False),
    )
    assert verdict.reason.endswith("raftlog quorum add-voter 1")


def test_a_new_node_that_meets_another_cluster_says_what_to_do(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    missing = Missing(
        node_id=0,
        seen_ms=0,
        voters=(0, 1),
        silent={1: "node 1 belongs to cluster A, not to B"},
        empty=(),
    )
    for is_new in (False, True):
        MissingReports(OsFiles(), str(tmp_path)).report(missing, is_led=False, is_new=is_new)
        assert ("--cluster-id" in caplog.text) == is_new


def test_an_unregistered_broker_with_replicas_is_not_new() -> None:
    image: Any = SimpleNamespace(
        topics={"t": SimpleNamespace(partitions={0: SimpleNamespace(replicas=(3,))})},
        brokers={1: 1},
        controllers={2: 2},
    )
    assert [is_known(node_id, image) for node_id in (1, 2, 3, 4)] == [True, True, True, False]


def test_a_waiting_voter_answers_waiting_nodes_and_notices_controllers(manager: Manager) -> None:
    variables = {
        "RAFTLOG_CONTROLLER_QUORUM_VOTERS": f"0@{manager.others[0]},1@{manager.controller}",
        "RAFTLOG_LISTENERS": f"PLAINTEXT://{manager.clients},CONTROLLER://{manager.controller}",
    }
    asker, waiter = (load(environ=variables, host_name=f"raftlog-{node_id}") for node_id in (0, 1))
    environment: Any = SimpleNamespace(network=OsNetwork())
    voter = WaitingVoter(waiter)

    async def ask() -> Reply:
        while True:
            (reply,) = await ask_controllers(asker, environment, PeerLogin(asker, "CONTROLLER"))
            if not re.search(r" in \d+ ms", str(reply)):  # The machine may be busy.
                return reply

    async def scenario() -> None:
        assert isinstance(await ask(), Silence)
        async with voter.listening(environment.network):
            assert await ask() == Waiting(1)
            voter.objection = "it has seen a cluster"
            assert await ask() == Silence("it has seen a cluster")
            for client_id in ("a-tool", "raftlog-observer-3", "raft-2"):
                assert not voter.is_dialled
                with pytest.raises(PeerUnreachable):
                    await PeerConnection.open(
                        OsNetwork(),
                        "127.0.0.1",
                        waiter.voters[1].port,
                        client_id=client_id,
                        timeout_ms=int(WAIT_S * 1000),
                    )
            assert voter.is_dialled
            assert voter.is_observed

    asyncio.run(asyncio.wait_for(scenario(), WAIT_S))


@pytest.mark.parametrize("is_accepted", [False, True], ids="is_accepted={}".format)
def test_a_controller_whose_loss_was_accepted_is_no_founder(
    manager: Manager, is_accepted: bool
) -> None:
    voters = f"0@{manager.others[0]},1@{manager.controller}"
    manager.prepare(voters)
    if is_accepted:
        data = manager.directory / "data"
        cluster_id = found_cluster_id(data)
        shutil.rmtree(data)
        data.mkdir()
        assert run(["disk", "accept", str(data), "--cluster-id", str(cluster_id)]) == 0
    manager.start()
    asker = load(
        environ=THREE | {"RAFTLOG_CONTROLLER_QUORUM_VOTERS": voters}, host_name="raftlog-0"
    )
    environment: Any = SimpleNamespace(network=OsNetwork())

    def answer() -> ControllerAnswer | None:
        (reply,) = asyncio.run(ask_controllers(asker, environment, PeerLogin(asker, "CONTROLLER")))
        return reply if isinstance(reply, ControllerAnswer) else None

    assert eventually(answer).has_worked == is_accepted


@pytest.mark.parametrize(
    ("epoch", "is_up_to_date"), [(4, False), (5, True)], ids=["earlier-epoch", "current-epoch"]
)
def test_the_snapshot_of_a_leader_that_has_committed_nothing_is_not_all_metadata(
    epoch: int, is_up_to_date: bool
) -> None:
    fetcher = MetadataFetcher.__new__(MetadataFetcher)
    fetcher.high_watermark = 100
    fetcher._leader_epoch = 5
    fetcher._image = MetadataImage(offset=100, epoch=epoch)
    assert fetcher.is_up_to_date == is_up_to_date


@pytest.mark.parametrize("name", ["meta.properties", "orders-0", "__cluster_metadata-0"])
def test_a_volume_with_any_sign_of_a_node_is_not_empty(tmp_path: Path, name: str) -> None:
    settings = load(
        environ=THREE | {"RAFTLOG_LOG_DIRS": f"{tmp_path}/missing,{tmp_path}"},
        host_name="raftlog-0",
    )
    (tmp_path / "lost+found").mkdir()
    assert is_empty(OsFiles(), settings)
    (tmp_path / name).touch()
    assert not is_empty(OsFiles(), settings)
