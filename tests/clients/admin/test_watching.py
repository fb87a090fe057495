"""What `up`, `status`, `produce`, --watch and the console show while nodes fail."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest
from raftlog_cli.commands.local.up_view import JsonView, LiveView, View
from raftlog_cli.commands.topics.command import position_text
from raftlog_cli.terminal import watching
from rich.console import Console
from starlette.testclient import TestClient

from raftlog import Admin
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.log_ends import LogEnd
from raftlog.clients.admin import poller, topics
from raftlog.clients.admin.evidence import CUT_OFF, ELECTING, NO_QUORUM, READY, SILENT
from raftlog.clients.admin.poller import ClusterPoller
from raftlog.clients.admin.queries import history
from raftlog.clients.connection.session import Session
from raftlog.clients.records.delivery_problems import why_no_answer
from raftlog.ops.console.server import make_app
from raftlog.ops.local.up import running, status, up_watch
from raftlog.ops.local.up.supervisor import NodeProcess, NodeState
from raftlog.testing import Cluster
from tests.in_process import outcome_of, run_here
from tests.waiting import WAIT_S, catch_up, eventually

pytestmark = pytest.mark.failover

SHORT_S = 1.0  # A paused node costs this timeout. Each check with it is repeated until it holds.


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(3) as cluster:
        with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
            admin.create_topic("t", assignment=[[1, 2, 3], [2, 3, 1], [3, 1, 2]])
        catch_up(cluster)
        yield cluster


def addresses_of(cluster: Cluster) -> dict[int, tuple[str, int]]:
    return {cluster.node_at(each[1]): each for each in Session(cluster.bootstrap_servers).addresses}


def started_watch(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> up_watch.Watch:
    """Return the watch of `up`, when it is following the history."""
    monkeypatch.setattr(up_watch, "REQUEST_TIMEOUT_S", SHORT_S / 2)
    monkeypatch.setattr(up_watch, "PAUSE_S", 0.1)
    watch = up_watch.Watch(addresses_of(cluster), is_live=True)
    watch.start()
    names = (f"probe-{number}" for number in range(10_000))
    with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        eventually(lambda: admin.create_topic(next(names), partitions=1) and watch.news)
    return watch


def screen_of(watch: up_watch.Watch) -> str:
    nodes = [NodeProcess(node, "a", (), Path(), NodeState.RUNNING) for node in (1, 2, 3)]
    view = LiveView(mock.Mock(**{"supervisor.nodes": nodes, "options.directory": "d"}))
    view._display = mock.Mock()
    view.ready(mock.MagicMock(seconds=1.0))
    for news in list(watch.news):
        view.tell(news)
    view.show(watch.view)
    console = Console(width=200)
    with console.capture() as captured:
        console.print(view._render())
    return captured.get()


def console_of(cluster: Cluster) -> TestClient:
    session = Session(cluster.bootstrap_servers, timeout_s=SHORT_S)
    return TestClient(make_app(session), base_url="http://localhost:8080")


def test_nothing_looks_healthy_without_a_quorum(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    addresses = addresses_of(cluster)
    monkeypatch.setattr(status, "process_of", lambda _: 1)
    monkeypatch.setattr(status, "prepared_nodes", lambda _: sorted(addresses))
    monkeypatch.setattr(status, "client_address", lambda _, node: addresses[node])
    running.mark_ready(tmp_path)
    session = Session(cluster.bootstrap_servers, timeout_s=SHORT_S)
    lost = re.compile(r"no quorum for [^;]+; nodes 2,3 have not answered for ", re.IGNORECASE)

    with closing(started_watch(cluster, monkeypatch)) as watch, console_of(cluster) as browser:
        eventually(lambda: "all in sync" in screen_of(watch))
        eventually(lambda: '"good">good' in browser.get("/topics").text)
        with cluster.pause(2, 3):
            eventually(lambda: lost.search(screen_of(watch)))
            screen = screen_of(watch)
            assert not re.search(r"all in sync|\d +a +(ready|starting)", screen)
            assert re.search(r"2 +a +no answer", screen)

            eventually(lambda: lost.search(why_no_answer(session, "t") or ""))
            for path in ("/", "/cluster", "/topics", "/topics/t/partitions", "/brokers/1"):
                eventually(lambda path=path: lost.search(browser.get(path).text), path)
                assert 'class="good"' not in browser.get(path).text.partition("reaches which")[0]

            def conditions() -> list[str]:
                found = status.cluster_status(tmp_path)
                assert found.state != READY
                return [found.condition, *(node.condition for node in found.nodes)]

            eventually(lambda: conditions() == [NO_QUORUM, NO_QUORUM, SILENT, SILENT])
        eventually(lambda: "all in sync" in screen_of(watch))


def test_up_and_the_console_tell_a_failover(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with closing(started_watch(cluster, monkeypatch)) as watch, console_of(cluster) as browser:
        eventually(lambda: "is the active controller in" in browser.get("/cluster").text)
        killed = cluster.active_controller()
        cluster.kill(killed)
        summary = re.compile(rf"Node {killed} failed\. .* more partitions?\. The failover took")
        eventually(lambda: summary.search(screen_of(watch)))
        eventually(lambda: summary.search(browser.get("/cluster").text))
        assert browser.get("/cluster?span=never").status_code == 400

    for kind in (View, JsonView):
        for news in list(watch.news):
            kind(mock.MagicMock()).tell(news)
    lines = capsys.readouterr().out.splitlines()
    assert any(f" node {killed} is fenced: " in line for line in lines)
    documents = [json.loads(line) for line in lines if line.startswith("{")]
    changes = {each["change"]["kind"] for each in documents if each["event"] == "history"}
    assert changes >= {"controller", "fenced", "leader", "isr"}
    assert any(each["event"] == "failover" and each["node"] == killed for each in documents)


def test_a_node_that_is_cut_off_does_not_speak_for_the_cluster(cluster: Cluster) -> None:
    with (
        ClusterPoller(Session(cluster.bootstrap_servers, timeout_s=SHORT_S)) as one,
        cluster.cut_off(1),
    ):

        def conditions() -> list[str]:
            return list(map(one.poll().condition_of, (1, 2, 3)))

        eventually(lambda: conditions() == [CUT_OFF, READY, READY])
        assert one.source != 1


def test_an_election_is_an_outage_only_if_it_lasts(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = mock.Mock(return_value=1_000_000)
    monkeypatch.setattr(poller, "wall_ms", clock)
    monkeypatch.setattr(ClusterPoller, "_list_brokers", lambda _: None)
    answers = {1: None, 2: poller._Answer(False), 3: poller._Answer(False)}
    monkeypatch.setattr(ClusterPoller, "_ask", lambda _, node: answers[node])
    one = ClusterPoller(Session("127.0.0.1:1"), dict.fromkeys(answers, ("127.0.0.1", 1)))
    assert one.poll().condition_of(2) == ELECTING

    clock.return_value += poller.ELECTION_MS_MAX
    assert (
        one.poll().problem == "no quorum for at least 5s; node 1 has not answered for at least 5s"
    )


def test_the_positions_of_replicas_can_be_watched(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = ["-b", cluster.bootstrap_servers, "--timeout", f"{WAIT_S:g}"]
    run_here(*options, "produce", "t", "--partition", "0", stdin="a\nb\n")

    def positions() -> list[tuple[int, int | None, int | None, bool]]:
        with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
            found = admin.describe_topic("t").partitions[0].positions
        return [(each.broker, each.end_offset, each.lag, each.in_sync) for each in found]

    eventually(lambda: positions() == [(1, 2, 0, True), (2, 2, 0, True), (3, 2, 0, True)])
    cluster.kill(3)
    eventually(lambda: positions()[2] == (3, None, None, False))

    sleep = mock.Mock(side_effect=[None, KeyboardInterrupt] * 2)
    monkeypatch.setattr(watching, "time", mock.Mock(sleep=sleep, strftime=lambda _: "noon"))
    _, printed, _ = outcome_of(*options, "topics", "describe", "t", "--watch")
    assert printed.count("1:2 2:2 3:?") == printed.count("noon node 3 has not answered") == 2
    _, printed, _ = outcome_of(*options, "quorum", "status", "--watch")
    assert len(re.findall(r"^epoch +\d+ \(the Raft term\)", printed, re.MULTILINE)) == 2


def test_a_replica_below_the_high_watermark_shows_its_distance() -> None:
    key = TopicPartition("t", 0)
    offsets = topics._Offsets(
        {key: 0}, {key: 100}, {2: {key: LogEnd(0, 103)}, 3: {key: LogEnd(0, 90)}}
    )
    found = [topics._position_of(node, key, offsets, in_sync=node == 2) for node in (2, 3)]
    assert list(map(position_text, found)) == ["2:103", "3:90(-10)"]


def test_the_console_asks_once_for_a_history_that_does_not_exist(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_raftlog = mock.Mock(return_value=False)
    monkeypatch.setattr(history, "is_raftlog", is_raftlog)
    monkeypatch.setattr("raftlog.ops.console.cluster.EVIDENCE_FRESH_S", 0)
    with console_of(cluster) as browser:
        for _ in range(2):
            eventually(lambda: "tell its history" in browser.get("/cluster").text)
    is_raftlog.assert_called_once()


def test_a_restricted_user_sees_only_their_topics() -> None:
    settings = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found": "true",
    }
    with Cluster(1, settings) as cluster:
        options = ["-b", cluster.bootstrap_servers, "--timeout", f"{WAIT_S:g}"]
        run_here(*options, "topics", "create", "mine", "secret", "--partitions", "1")
        run_here(*options, "acls", "allow", "other", "all", "--topic", "secret")
        run_here(*options, "acls", "allow", "*", "cluster-action", "--cluster")
        catch_up(cluster)
        with console_of(cluster) as browser:
            eventually(lambda: "mine-0: created" in browser.get("/cluster").text)
            eventually(lambda: '"good">ready' in browser.get("/cluster").text)
            page = browser.get("/cluster").text
    assert "does not describe its quorum to this login" in page
    assert "secret" not in page
    assert "is the active controller" not in page
