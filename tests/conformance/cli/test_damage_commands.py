"""How damaged files are shown to an operator.

The tests cover `cluster scrub`, `topics accept-loss`, `doctor`, the metrics and the console.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from starlette.testclient import TestClient

from raftlog import Admin, ClientError, NotFound, Record
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol import scrub_report
from raftlog.base.protocol.lost_schemas import SKIPPED_IDS
from raftlog.base.protocol.repair_requests import ScrubAction
from raftlog.base.slices import at_once
from raftlog.clients.admin import losses, scrubbing
from raftlog.clients.admin.queries.scrubs import send_scrub
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.clients.registry.records import SCHEMA, Key, StoredSchema, encode_key, encode_value
from raftlog.clients.registry.state import State
from raftlog.node.broker.repair import scheduler
from raftlog.node.broker.repair.scrubber import Scrubber
from raftlog.node.server.metrics.families import families
from raftlog.node.storage.side_files.file_damage import DamagedFile
from raftlog.ops.console.server import make_app
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.json_fields import check_fields
from tests.waiting import PATIENT, catch_up, eventually

RECORD_COUNT = 12


class Site:
    """Three nodes with the topic `orders` on the first two.

    Each record is a batch, and three are a segment.
    """

    def __init__(self, cluster: Cluster, admin: Admin) -> None:
        self.cluster = cluster
        self.admin = admin

    def fill(self, replicas: tuple[int, ...] = (1, 2), **configs: str) -> None:
        configs = {"segment.bytes": "1200", "min.insync.replicas": "1", **configs}
        self.admin.create_topic("orders", assignment=[list(replicas)], configs=configs)
        catch_up(self.cluster)
        for offset in range(RECORD_COUNT):
            self.admin.produce("orders", [Record(key=b"%d" % offset, value=value_of(offset))])

    def directory(self, node_id: int) -> Path:
        return Path(self.cluster.node(node_id).logs.directories[0].path)

    def damage(self, node_id: int, offset: int) -> None:
        value = value_of(offset)
        (path,) = (
            path
            for path in self.directory(node_id).glob("orders-0/*.log")
            if value in path.read_bytes()
        )
        position = path.read_bytes().index(value)
        with path.open("r+b") as file:
            file.seek(position)
            file.write(b"!")

    def run(self, *arguments: str, status: int = 0) -> tuple[str, str]:
        return run_here("-b", self.cluster.bootstrap_servers, *arguments, status=status)

    def json(self, *arguments: str, status: int = 0) -> Any:
        return json.loads(self.run("--json", *arguments, status=status)[0])

    def findings(self, check: str) -> list[Any]:
        return [finding for finding in self.admin.diagnose() if finding.check == check]

    def offsets(self) -> list[int]:
        return [record.offset for record in self.admin.consume("orders")]

    def broker_page(self, node_id: int) -> str:
        app = make_app(Session(self.cluster.bootstrap_servers, timeout_s=60))
        with TestClient(app, base_url="http://localhost") as browser:
            return browser.get(f"/brokers/{node_id}").text

    def metric(self, node_id: int, name: str, **labels: str) -> float:
        node = self.cluster.node(node_id)
        samples = [
            sample
            for family in self.cluster.run(lambda: at_once(families(node)))
            for sample in family.samples
        ]
        return sum(
            sample.value
            for sample in samples
            if sample.name == name and labels.items() <= sample.labels.items()
        )


def value_of(offset: int) -> bytes:
    return b"<%03d>" % offset * 60


@pytest.fixture
def site() -> Iterator[Site]:
    with (
        mock.patch.object(scheduler, "BACKOFF_S_MIN", 0.02),
        Cluster(3, PATIENT) as cluster,
        Admin(cluster.bootstrap_servers) as admin,
    ):
        yield Site(cluster, admin)


def test_a_scrub_repairs_a_replica_and_all_tools_show_it(site: Site) -> None:
    site.fill()
    assert [row["scrubbed_ms"] for row in site.json("cluster", "log-dirs")["directories"]] == [
        None
    ] * 3
    site.damage(1, 4)

    result = site.json("cluster", "scrub")
    check_fields("cluster scrub", result)
    (found,) = result["damage"]
    assert result["intact"]
    assert (found["broker"], found["state"], found["topic"]) == (1, "repaired", "orders")
    assert found["start_offset"] <= 4 < found["end_offset"]
    assert site.offsets() == list(range(RECORD_COUNT))

    assert all(row["scrubbed_ms"] for row in site.json("cluster", "log-dirs")["directories"])
    notes = site.admin.diagnose().notes
    assert sum("was last scrubbed" in note for note in notes) == 3
    assert any(note.startswith("broker 1 repaired offsets 3 to 5 of orders-0") for note in notes)
    assert site.metric(1, "kafka_log_repairs_total", outcome="repaired") == 1
    assert (
        site.metric(1, "kafka_log_scrub_bytes_total") >= result["brokers"][0]["checked_bytes"] > 0
    )
    assert site.metric(1, "kafka_log_scrub_completed_timestamp_seconds") > 0
    assert site.run("cluster", "scrub", "orders")[0].endswith(
        " on 2 brokers: no damage was found (0 repaired, 0 still damaged)\n"
    )

    page = site.broker_page(1)
    assert ">repaired</span>" in page
    assert "Last scrub" in page
    assert "none yet" not in page

    (kept,) = site.directory(1).glob("orders-0/*.damaged")
    out, errors = run_here("log", "dump", str(kept), status=1)
    assert "offset=5" in out
    assert "damaged at byte" in errors


def test_readers_pass_lost_offsets_only_after_the_loss_is_accepted(site: Site) -> None:
    site.fill()
    site.damage(1, 4)
    site.damage(2, 4)
    assert "damage is left" in site.run("cluster", "scrub", "orders", status=1)[1]
    (finding,) = eventually(
        lambda: [each for each in site.findings("damage") if "no intact copy" in each.text]
    )
    assert finding.level == "problem"
    assert finding.text.endswith("offsets 4 to 4 on broker 1; offsets 4 to 4 on broker 2")
    assert [fix.command for fix in finding.fixes] == ["raftlog topics accept-loss orders:0"]
    assert site.metric(2, "kafka_log_damaged_partitions") == 1
    assert ">no copy</span>" in site.broker_page(2)
    assert "placeholder=missing" in run_here("log", "dump", str(site.directory(1) / "orders-0"))[0]
    assert "offsets 4 to 4 of" in run_here("doctor", str(site.directory(1)), status=4)[0]

    assert "4 to 4" in site.run("topics", "accept-loss", "orders:0", "--dry-run")[0]
    with mock.patch("raftlog_cli.terminal.output.piped_answer", return_value=False):
        assert "nothing was done" in site.run("topics", "accept-loss", "orders:0", status=1)[1]
    assert site.findings("damage")

    result = site.json("topics", "accept-loss", "orders:0", "--yes")
    check_fields("topics accept-loss", result)
    assert [
        (each["broker"], each["start_offset"], each["end_offset"]) for each in result["damage"]
    ] == [(1, 4, 5), (2, 4, 5)]
    assert site.offsets() == [offset for offset in range(RECORD_COUNT) if offset != 4]
    assert not site.findings("damage")
    assert "know of no damaged offsets" in site.run("topics", "accept-loss", "orders")[0]


def test_readers_name_the_next_step_and_the_console_shows_the_other_records(site: Site) -> None:
    site.fill(replicas=(1,))
    site.damage(1, 4)
    app = make_app(Session(site.cluster.bootstrap_servers, timeout_s=60))
    with TestClient(app, base_url="http://localhost") as browser:

        def check_pages(*advice: str) -> None:
            for start in ("newest", "oldest"):
                page = browser.get(f"/topics/orders?from={start}")
                assert page.status_code == 200
                assert "Offsets 4 to 4 are left out" in page.text
                assert any(each in page.text for each in advice)
                missing = [n for n in range(RECORD_COUNT) if f"&lt;{n:03}&gt;" not in page.text]
                assert missing == [4]
            assert browser.get("/topics/orders/export.jsonl").status_code == 502

        advice = "`raftlog cluster scrub orders`"
        # The broker checks only what it sends to readers of committed records.
        unchecked = ("consume", "orders", "--isolation", "read-uncommitted")
        assert advice in site.run(*unchecked, status=1)[1]
        # A page also reads as such a reader, to mark aborted records. The broker then knows.
        check_pages(advice, "`raftlog doctor`")

        site.run("cluster", "scrub", "orders", status=1)
        assert "`raftlog doctor`" in site.run("consume", "orders", status=1)[1]
        check_pages("`raftlog doctor`")
        for path in ("/topics", "/topics/orders/summary"):
            eventually(lambda path=path: ">1 damaged<" in browser.get(path).text)


def test_no_loss_is_accepted_while_a_replica_is_down(site: Site) -> None:
    site.fill()
    site.cluster.stop(2)
    eventually(lambda: site.admin.list_brokers()[1].is_fenced)
    catch_up(site.cluster)
    site.damage(1, 4)

    assert (
        "the scrub of broker 2 is not complete: it is down"
        in site.run("cluster", "scrub", status=1)[1]
    )
    (finding,) = site.findings("damage")
    assert "can't be repaired yet" in finding.text
    assert "broker 2" in finding.meaning
    assert (
        "broker 2 may have a copy of orders-0, but it is down"
        in site.run("topics", "accept-loss", "orders", "--yes", status=1)[1]
    )
    with pytest.raises(ClientError, match="force=True"):
        site.admin.accept_loss("orders")

    assert (
        "Warning: broker 2 may have a copy"
        in site.run("topics", "accept-loss", "orders", "--force", "--yes")[1]
    )
    assert len(site.offsets()) == RECORD_COUNT - 1


def test_offsets_that_were_not_shown_are_not_given_up(site: Site) -> None:
    site.fill(replicas=(1,))
    site.damage(1, 1)
    site.admin.scrub("orders")

    def send_after_more_damage(*arguments: Any, **options: Any) -> int:
        site.damage(1, 7)
        site.admin.scrub("orders")
        return send_scrub(*arguments, **options)

    with Brokers(Session(site.cluster.bootstrap_servers)) as brokers:
        shown = losses.find_loss(brokers, [TopicPartition("orders", 0)])
        with (
            mock.patch.object(losses, "send_scrub", send_after_more_damage),
            pytest.raises(ClientError, match="more damage in orders-0 meanwhile"),
        ):
            losses.accept(brokers, shown, force=True)
        # A broker of an earlier release ignores the offsets, so it must get no request now.
        with (
            mock.patch.object(losses, "send_scrub", side_effect=AssertionError),
            pytest.raises(ClientError, match="more damage"),
        ):
            losses.accept(brokers, shown, force=True)
    assert [
        found.start_offset for found in site.admin.accept_loss("orders", dry_run=True).damage
    ] == [1, 7]

    with Brokers(Session(site.cluster.bootstrap_servers)) as brokers:
        # As an earlier release does.
        send_scrub(brokers, 1, ScrubAction.ACCEPT_LOSS, topic="orders", partition=0)
    assert len(site.offsets()) == RECORD_COUNT - 2


def test_damage_that_does_not_fit_into_the_report_is_shown_as_one_range(site: Site) -> None:
    site.fill(replicas=(1,))
    for offset in (1, 4, 7, 10):
        site.damage(1, offset)
    site.admin.scrub("orders")
    size_bytes = len(site.cluster.run(site.cluster.node(1).broker.repairs.report).format())
    with mock.patch.object(scrub_report, "BYTES_MAX", size_bytes - 100):
        loss = site.admin.accept_loss("orders", force=True)
    assert [(found.start_offset, found.end_offset) for found in loss.damage] == [(1, 2), (4, 11)]
    assert site.offsets() == [0, 2, 3, 5, 6, 8, 9, 11]


def test_a_compacted_log_without_an_intact_replica_is_kept_and_explained(site: Site) -> None:
    site.fill(**{"cleanup.policy": "compact"})
    site.damage(1, 1)
    site.damage(2, 7)
    site.admin.scrub("orders")
    (finding,) = eventually(
        lambda: [
            each for each in site.findings("damage") if "no replica that is whole" in each.text
        ]
    )
    assert "All copies are kept" in finding.meaning
    assert (
        "a deleted key, may come back"
        in site.run("topics", "accept-loss", "orders", "--dry-run")[1]
    )


def test_the_first_advice_for_a_compacted_log_saves_the_records_of_the_archive(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    archive = tmp_path / "archive"
    archive.mkdir()
    settings = {**PATIENT, "archive.url": str(archive), "archive.interval.ms": 2000}
    with Cluster(1, settings) as cluster, Admin(cluster.bootstrap_servers) as admin:
        site = Site(cluster, admin)
        site.fill(replicas=(1,), **{"cleanup.policy": "compact"})
        site.run("cluster", "archive")
        site.damage(1, 4)
        admin.scrub("orders")
        (finding,) = eventually(lambda: [each for each in site.findings("damage") if each.fixes])
        rescue, give_up = (fix.command for fix in finding.fixes)
        assert give_up == "raftlog topics accept-loss orders:0"

        monkeypatch.chdir(tmp_path)
        _, *arguments = shlex.split(rescue)
        run_here(*arguments)
    segments = tmp_path.glob("rescue/node-*/data/orders-0/*.log")
    assert any(value_of(4) in path.read_bytes() for path in segments)


def test_each_replica_of_a_compacted_log_keeps_what_it_has(site: Site) -> None:
    site.fill(**{"cleanup.policy": "compact"})
    site.damage(1, 1)
    site.damage(2, 7)
    site.admin.scrub("orders")
    eventually(lambda: not site.admin.accept_loss("orders", dry_run=True).doubts)
    site.admin.accept_loss("orders")
    assert len(site.offsets()) == RECORD_COUNT - 1
    assert any(
        value_of(1) in path.read_bytes() for path in site.directory(2).glob("orders-0/*.log")
    )


def test_brokers_that_are_not_scrubbed_are_named(site: Site) -> None:
    with pytest.raises(NotFound):
        site.admin.scrub("orders")
    # The brokers leave the config out, as Kafka does.
    with mock.patch.object(scrub_report, "CONFIG_NAME", "unknown"):
        assert (
            "broker 3 is not complete: it runs Apache Kafka or an earlier release"
            in site.run("cluster", "scrub", status=1)[1]
        )
    with mock.patch.object(scrubbing, "_wait", side_effect=KeyboardInterrupt):
        assert "scrubs that have begun continue" in site.run("cluster", "scrub", status=130)[1]

    site.fill(replicas=(2,))
    restarts = [2]

    def restart_once(_: object) -> None:
        if restarts:
            site.cluster.stop(restarts.pop())
            site.cluster.restart(2)

    with mock.patch.object(Scrubber, "request", return_value=1000):  # It never ends.
        (broker,) = site.admin.scrub("orders", progress=restart_once).brokers
    assert broker.error == scrubbing.WAS_RESTARTED


def test_a_scrub_fails_if_a_file_of_the_node_stays_damaged(site: Site) -> None:
    unrepaired = DamagedFile("/d/quorum-state", "no room")
    site.cluster.node(1).broker.repairs.scrubber.check_node_files = mock.AsyncMock(
        return_value=[unrepaired]
    )
    shown, _ = site.run("cluster", "scrub", status=1)
    assert "/d/quorum-state" in shown
    assert "1 still damaged" in shown


def test_the_id_of_a_lost_schema_is_not_given_out_again(site: Site) -> None:
    site.admin.create_topic(
        "_schemas",
        assignment=[[1]],
        configs={"cleanup.policy": "compact", "min.insync.replicas": "1"},
    )
    catch_up(site.cluster)
    for subject, schema_id in (("kept", 1), ("gone", 2)):
        value = encode_value(StoredSchema(subject, 1, schema_id, schema='"int"'))
        site.admin.produce(
            "_schemas", [Record(key=encode_key(Key(SCHEMA, subject, 1)), value=value)]
        )
    (path,) = site.directory(1).glob("_schemas-0/*.log")
    with path.open("r+b") as file:
        file.seek(path.read_bytes().index(b"gone"))
        file.write(b"!")
    site.admin.scrub("_schemas")
    site.admin.accept_loss("_schemas")

    state = State()
    for record in site.admin.consume("_schemas"):
        state.replay(record.key, record.value)
    assert list(state.subjects()) == ["kept"]
    assert (state.next_id("."), state.next_id(".other")) == (2 + SKIPPED_IDS, 1 + SKIPPED_IDS)
