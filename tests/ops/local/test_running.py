"""`up`, `status` and `down` notice the nodes of an earlier `up`. No node is started."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import pytest
from raftlog_cli.main import run

from raftlog.base.system import locks
from raftlog.clients.connection.errors import ClientError, Unreachable
from raftlog.node.storage.disk.files import OsFiles, is_locked
from raftlog.ops.local.files.node_files import config_of
from raftlog.ops.local.up import running, side_services
from raftlog.ops.local.up.running import LOCK_FILE, RUNNING_FILE, locked, stop_cluster
from tests.waiting import eventually

pytestmark = pytest.mark.failover


@pytest.fixture
def stop_node(tmp_path: Path) -> Iterator[Callable[[], None]]:
    """Imitate a node that still has its data after `up` was killed."""
    (tmp_path / "node-1/data").mkdir(parents=True)
    (tmp_path / LOCK_FILE).write_text("4711")
    (tmp_path / RUNNING_FILE).touch()
    unlocks = [OsFiles().lock(f"{tmp_path}/node-1/data/.lock").release]
    yield lambda: unlocks.pop()()
    for unlock in unlocks:
        unlock()


def test_down_waits_for_the_nodes_of_a_killed_up(
    tmp_path: Path, stop_node: Callable[[], None]
) -> None:
    with mock.patch.object(
        running.time, "sleep", lambda pause_s: pause_s == running.POLL_S and stop_node()
    ):
        assert stop_cluster(tmp_path) == 4711
    assert stop_cluster(tmp_path) is None
    assert not (tmp_path / RUNNING_FILE).exists()


def test_up_waits_for_the_nodes_of_a_killed_up(
    tmp_path: Path, stop_node: Callable[[], None]
) -> None:
    with (
        mock.patch.object(running, "WAIT_S_MAX", -1),
        pytest.raises(ClientError, match="a node still uses"),
        locked(tmp_path),
    ):
        pass
    with mock.patch.object(running.time, "sleep", lambda _: stop_node()), locked(tmp_path):
        assert not is_locked(f"{tmp_path}/node-1/data/.lock")


def test_up_refuses_and_down_ignores_a_node_that_was_started_by_hand(
    tmp_path: Path, stop_node: Callable[[], None]
) -> None:
    (tmp_path / RUNNING_FILE).unlink()
    with pytest.raises(ClientError, match=r"node-1.data: stop its process"), locked(tmp_path):
        pass
    assert stop_cluster(tmp_path) is None
    stop_node()
    with locked(tmp_path):
        pass


def test_a_look_at_the_lock_is_not_taken_for_a_running_up(tmp_path: Path) -> None:
    (tmp_path / LOCK_FILE).write_text("4711")
    with mock.patch.object(locks, "try_lock", side_effect=[False, True] * 2):
        assert running.process_of(tmp_path) is None
        with locked(tmp_path):
            pass


def test_the_mark_of_a_killed_up_does_not_end_the_next_start(tmp_path: Path) -> None:
    running.mark_ready(tmp_path)
    assert running.has_been_ready(tmp_path)
    with locked(tmp_path):
        assert not running.has_been_ready(tmp_path)


def test_a_registry_that_could_not_start_is_tried_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    registry = mock.Mock(url="http://127.0.0.1:2")
    attempts = [Unreachable("no leader"), Unreachable("no leader"), registry]
    monkeypatch.setattr(side_services, "EmbeddedRegistry", mock.Mock(side_effect=attempts))
    monkeypatch.setattr(side_services, "REGISTRY_PAUSE_S", 0)
    services = side_services.SideServices(
        tmp_path, console_port=None, registry_port=2, has_new_nodes=False
    )
    assert services.start("127.0.0.1:1", None) == {"schema registry": "could not start: no leader"}

    events = eventually(lambda: list(services.tick()))
    assert events == [("service", f"schema registry: {registry.url}")]
    assert running.services_of(tmp_path) == {"schema registry": registry.url}
    services.close()
    registry.close.assert_called_once()


@pytest.mark.parametrize(
    ("name", "advice"), [("shop", "raftlog up --dir shop"), ("raftlog-data", "raftlog up")]
)
def test_status_advises_the_same_directory(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    name: str,
    advice: str,
) -> None:
    monkeypatch.chdir(tmp_path)
    config_of(Path(name), 1).parent.mkdir(parents=True)
    config_of(Path(name), 1).touch()
    assert run(["status", "--dir", name]) == 1
    assert f"`{advice}` starts it" in capsys.readouterr().out
