"""The option `--archive`: what it writes, and what it refuses. Only the last test starts a node."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError
from raftlog.client.session import Session
from raftlog.core.tiering.owners import Link
from raftlog.local.archive_options import NEW_CLUSTER, URL
from raftlog.local.first_start import FirstStart
from raftlog.local.joining import add_node
from raftlog.local.node_files import config_of, prepared_nodes, read_properties
from raftlog.local.up import OpenCluster, open_cluster
from raftlog.local.up_options import UpOptions
from raftlog.storage.archived_cluster import add_link
from raftlog.storage.stores.directory import DirectoryStore
from raftlog.testing import Cluster
from tests.in_process import run_here

Up = Callable[..., OpenCluster]


@pytest.fixture
def up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Up:
    """Prepare the cluster in `shop`, as if it had become ready."""

    def prepare(**options: Any) -> OpenCluster:
        with open_cluster(UpOptions(directory=Path("shop"), **options)) as cluster:
            FirstStart(cluster.options.directory).done()
            return cluster

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("raftlog.local.cluster_files.check_port", lambda *_: None)
    return prepare


def values(name: str) -> list[str | None]:
    return [read_properties(config_of(Path("shop"), number)).get(name) for number in prepared_nodes(Path("shop"))]


def claim(place: Path, cluster_id: str) -> None:
    async def write() -> None:
        store = DirectoryStore(str(place))
        await add_link(store, Link(number=0, generation=1, chance="00", cluster_id=cluster_id, written_ms=0))
        await store.close()

    place.mkdir(exist_ok=True)
    asyncio.run(write())


def test_a_new_cluster_remembers_its_archive_and_creates_it_only_once(up: Up, tmp_path: Path) -> None:
    place = tmp_path / "backup"
    assert up(archive="backup", nodes=2).files.notes == (f"archive: {place}",)
    assert [values(name) for name in (URL, *NEW_CLUSTER)] == [[value] * 2 for value in (str(place), *NEW_CLUSTER.values())]
    place.rmdir()  # It is empty.
    for options in ({}, {"archive": "./backup/"}, {"nodes": 3}):
        assert up(**options).files.notes == (f"archive: {place}",)
    assert values(URL) == [str(place)] * 3 and not place.exists()
    for options in ({"archive": "other"}, {"settings": {URL: "/other"}}):
        with pytest.raises(ClientError, match="has the archive"):
            up(**options)
    assert values(URL) == [str(place)] * 3 and not Path("other").exists()


def test_an_existing_cluster_gets_an_archive_but_no_tiering(up: Up, tmp_path: Path) -> None:
    assert up(nodes=1).files.notes == ()
    assert "backed up as copies" in up(archive="backup", nodes=2).files.notes[-1]
    assert values(URL) == [str(tmp_path / "backup")] * 2
    assert [values(name) for name in NEW_CLUSTER] == [[None, None]] * 2


@pytest.mark.parametrize(
    ("archive", "error"),
    [
        ("", "needs a directory"),
        ("shop/backup", "lost together"),
        (".", "lost together"),
        ("drive/shop", "drive is missing: mount"),
        ("full/file", "can't be created"),
        ("full", "is not empty: it has file"),
        ("taken", r"the archive of another cluster \(theirs\)"),
        ("a\nb", "line break"),
    ],
)
def test_a_wrong_place_is_refused_before_a_node_is_prepared(up: Up, archive: str, error: str) -> None:
    Path("full").mkdir()
    Path("full/file").write_text("mine")
    claim(Path("taken"), "theirs")
    with pytest.raises(ClientError, match=error):
        up(archive=archive)
    assert values(URL) == []


def test_the_other_machines_get_the_archive_and_do_not_create_it(tmp_path: Path) -> None:
    place, voters = tmp_path / "backup", "1@127.0.0.1:1,2@127.0.0.1:2"
    options = ("--node-id", "1", "--voters", voters, "--dir", str(tmp_path / "m1"), "--brokers", "2", "--archive", str(place))
    (line,) = [line for line in run_here("quorum", "init", *options)[0].splitlines() if "quorum init" in line]
    place.rmdir()
    assert "the archive can't be used" in run_here(*shlex.split(line)[1:])[1]
    configs = list(tmp_path.rglob("server.properties"))
    assert len(configs) == 4 and not place.exists()
    assert all(read_properties(config).items() >= (NEW_CLUSTER | {URL: str(place)}).items() for config in configs)


def test_a_node_that_joins_inherits_the_archive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "home"))
    (place := tmp_path / "backup").mkdir()
    settings = NEW_CLUSTER | {URL: str(place)}
    with Cluster(nodes=1, settings=settings) as cluster, Brokers(Session(cluster.bootstrap_servers, timeout_s=60)) as brokers:
        node = add_node(brokers, tmp_path / "new", listener="127.0.0.1:1", overrides={"metrics.listener": "127.0.0.1:2"})
    assert read_properties(node.config).items() >= settings.items() and node.archive_problem is None
