"""Commands without an address survive the loss of the node at the default address."""

from __future__ import annotations

import os
import signal
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import raftlog
from raftlog.base.system.locks import try_lock
from raftlog.clients.connection import default_address, default_cluster, session
from raftlog.clients.connection.default_address import RECORD_FILE, RunningCluster, running_cluster
from raftlog.ops.local.ports import free_ports
from raftlog.ops.local.up import default_record
from raftlog.ops.local.up.up import Observer, Ready, Stop, open_cluster, run_cluster
from raftlog.ops.local.up.up_options import UpOptions
from raftlog.testing import Cluster
from tests.in_process import outcome_of, run_here
from tests.waiting import PATIENT, WAIT_S, eventually

HOST = "127.0.0.1"

pytestmark = pytest.mark.failover


@pytest.fixture
def port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> int:
    """Move the default address to a free port."""
    first = free_ports(12)[0]
    for module in (default_address, default_record, session):
        monkeypatch.setattr(module, "ADDRESS_DEFAULT", (HOST, first))
    monkeypatch.setattr(default_cluster, "UNNAMED", default_cluster._Unnamed(f"{HOST}:{first}"))
    monkeypatch.delenv(default_cluster.BOOTSTRAP_VARIABLE, raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.chdir(tmp_path)
    return first


def test_commands_work_while_node_1_is_frozen(port: int) -> None:
    is_ready = threading.Event()

    class Waiting(Observer):
        def ready(self, ready: Ready) -> None:
            is_ready.set()

    stop = Stop()
    with open_cluster(UpOptions(directory=Path("other"), base_port=port, console=False)) as cluster:
        running = threading.Thread(target=run_cluster, args=(cluster, Waiting(), stop))
        running.start()
        try:
            assert is_ready.wait(WAIT_S)
            process_id = cluster.supervisor.nodes[0].pid
            assert process_id is not None
            os.kill(process_id, signal.SIGSTOP)
            try:
                create = "topics", "create", "orders", "-r", "2", "--if-not-exists"
                eventually(lambda: "fenced" in outcome_of("cluster", "brokers")[1], "the fencing")
                eventually(lambda: outcome_of(*create)[0] == 0, "the topic")
                run_here("produce", "orders", "--timeout", "30", stdin="tea\n")
                assert run_here("consume", "orders", "--timeout", "30")[0] == "tea\n"
                with raftlog.Admin(timeout_s=30) as admin:
                    assert [topic.name for topic in admin.list_topics()] == ["orders"]
                run_here("topics", "list", "-b", f"{HOST}:{port}", "--timeout", "0.2", status=3)
                assert run_here("profile", "add", "p")[0].endswith(f" {HOST}:{port}\n")
            finally:
                os.kill(process_id, signal.SIGCONT)
        finally:
            stop.request()
            running.join()
    assert not list(Path().rglob(RECORD_FILE))


def test_a_cluster_on_other_ports_is_not_recorded(port: int) -> None:
    with open_cluster(UpOptions(directory=Path("other"), base_port=port + 1, console=False)):
        assert running_cluster() is None


@contextmanager
def record(text: str, *, is_locked: bool = True) -> Iterator[None]:
    path = default_address.DIRECTORY_DEFAULT / RECORD_FILE
    path.parent.mkdir(exist_ok=True)
    path.write_text(text, encoding="ascii")
    with path.open("a") as file:
        assert not is_locked or try_lock(file.fileno())
        yield


def test_only_a_node_of_the_running_cluster_stands_in(port: int) -> None:
    def chosen() -> tuple[str, int]:
        return default_address.DefaultNode().address(None, patience_s=WAIT_S)

    with Cluster(nodes=1) as cluster, raftlog.Admin(cluster.bootstrap_servers) as admin:
        other = HOST, int(cluster.bootstrap_servers.rpartition(":")[2])
        text = RunningCluster(admin.describe_cluster().id, (other,)).as_text()
        with record(text):
            assert chosen() == other
        with record(text, is_locked=False):
            assert chosen() == (HOST, port)
        with record(RunningCluster("another", (other,)).as_text()):
            assert chosen() == (HOST, port)


def test_the_cluster_of_another_folder_is_refused(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def store_id(cluster_id: str) -> None:
        data = default_address.DIRECTORY_DEFAULT / "node-2" / "data"
        data.mkdir(parents=True, exist_ok=True)
        (data / "meta.properties").write_text(f"cluster.id={cluster_id}\n")

    with Cluster(1, PATIENT) as cluster, raftlog.Admin(cluster.bootstrap_servers) as named:
        servers = cluster.bootstrap_servers
        for module in (default_address, session):
            monkeypatch.setattr(module, "ADDRESS_DEFAULT", (HOST, int(servers.rpartition(":")[2])))
        monkeypatch.setattr(default_cluster, "UNNAMED", default_cluster._Unnamed(servers))
        patient = f"--timeout={WAIT_S}"
        run_here("produce", "orders", patient, stdin="tea\n")  # The folder has no cluster yet.

        store_id("of-this-folder")
        found_id = named.describe_cluster().id
        for command in (
            "topics delete-records orders --all --yes",
            "produce orders",
            "consume orders",
        ):
            output, error = run_here(*command.split(), patient, stdin="cup\n", status=1)
            assert not output
            assert all(each in error for each in ("of-this-folder", found_id, f"-b {servers}"))
        with pytest.raises(raftlog.ClientError, match="of-this-folder"), raftlog.Admin() as admin:
            admin.delete_topic("orders")
        assert run_here("consume", "orders", patient, "-b", servers)[0] == "tea\n"

        below = default_address.DIRECTORY_DEFAULT.with_name("src") / "shop"
        below.mkdir(parents=True)
        with monkeypatch.context() as inside:
            inside.chdir(below)
            error = run_here("topics", "delete", "orders", "--yes", patient, status=1)[1]
            assert "of-this-folder" in error
            assert "raftlog status --dir" in error

        store_id(found_id)
        assert run_here("consume", "orders", patient)[0] == "tea\n"


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"others": [[1]]}'])
def test_without_a_valid_record_nothing_is_probed(port: int, text: str) -> None:
    with socket.create_server((HOST, port)) as listener, record(text):
        listener.setblocking(False)
        assert default_address.DefaultNode().address(None, patience_s=1) == (HOST, port)
        with pytest.raises(BlockingIOError):
            listener.accept()


def test_other_clients_are_not_given_a_silent_server_unless_all_are_silent() -> None:
    named = session.Session("a:1,b:2")
    named.known.note_failure(("a", 1), is_silent=True)
    assert named.client_settings()["bootstrap.servers"] == "b:2"
    named.known.note_failure(("b", 2), is_silent=True)
    assert named.client_settings()["bootstrap.servers"] == "a:1,b:2"
