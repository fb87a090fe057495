"""The option `--archive`: what it writes, and what it refuses. Only one test starts a node."""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftlog.base.system.service_manager import HAS_SYSTEMD
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.node.core.archive.owners import ALL_BROKERS, Link, Token
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.storage.archive.archived_cluster import add_link
from raftlog.node.storage.stores.directory import DirectoryStore
from raftlog.ops.datadir.stored import StoredMetadata
from raftlog.ops.doctor.diagnosis import diagnose_directory
from raftlog.ops.local.files.archive_options import (
    KEYS,
    NEW_CLUSTER,
    URL,
    settings_of_store,
    store_settings,
)
from raftlog.ops.local.files.node_files import (
    config_of,
    edit_properties,
    prepared_nodes,
    read_properties,
)
from raftlog.ops.local.nodes.joining import _copied_settings, add_node
from raftlog.ops.local.service.systemd_unit import unit_of
from raftlog.ops.local.up.first_start import FirstStart
from raftlog.ops.local.up.running import RESTORE_FOLDER
from raftlog.ops.local.up.up import OpenCluster, open_cluster
from raftlog.ops.local.up.up_options import UpOptions
from raftlog.testing import Cluster
from tests.in_process import run_here

Up = Callable[..., OpenCluster]


@pytest.fixture(autouse=True)
def without_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)


@pytest.fixture
def unchecked(monkeypatch: pytest.MonkeyPatch) -> None:
    """No request goes to a bucket."""
    monkeypatch.setattr(
        "raftlog.ops.local.files.archive_options.why_unusable", lambda *_, **__: None
    )


@pytest.fixture
def up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Up:
    """Prepare the cluster in `shop`, as if it had become ready."""

    def prepare(**options: Any) -> OpenCluster:
        with open_cluster(UpOptions(directory=Path("shop"), **options)) as cluster:
            FirstStart(cluster.options.directory).done()
            return cluster

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("raftlog.ops.local.up.cluster_files.check_port", lambda *_: None)
    return prepare


def values(name: str) -> list[str | None]:
    return [
        read_properties(config_of(Path("shop"), number)).get(name)
        for number in prepared_nodes(Path("shop"))
    ]


def claim(place: Path, cluster_id: str) -> None:
    async def write() -> None:
        store = DirectoryStore(str(place))
        await add_link(
            store, Link(number=0, generation=1, chance="00", cluster_id=cluster_id, written_ms=0)
        )
        await store.close()

    place.mkdir(exist_ok=True)
    asyncio.run(write())


def test_a_new_cluster_remembers_its_archive_and_creates_it_only_once(
    up: Up, tmp_path: Path
) -> None:
    place = tmp_path / "backup"
    assert up(archive="backup", nodes=2).files.notes == (f"archive: {place}",)
    assert [values(name) for name in (URL, *NEW_CLUSTER)] == [
        [value] * 2 for value in (str(place), *NEW_CLUSTER.values())
    ]
    shutil.rmtree(place)
    for options in ({}, {"archive": "./backup/"}, {"nodes": 3}):
        assert up(**options).files.notes == (f"archive: {place}",)
    assert values(URL) == [str(place)] * 3
    assert not place.exists()
    for options in ({"archive": "other"}, {"settings": {URL: "/other"}}):
        with pytest.raises(ClientError, match="has the archive"):
            up(**options)
    assert values(URL) == [str(place)] * 3
    assert not Path("other").exists()


def test_the_doctor_finds_a_missing_archive_and_a_broker_without_it(up: Up, tmp_path: Path) -> None:
    def texts() -> list[str]:
        return [finding.text for finding in diagnose_directory("shop", ignore=["disk-space"])]

    up(archive="backup", nodes=2)
    assert texts() == []
    shutil.rmtree(place := tmp_path / "backup")
    edit_properties(config_of(Path("shop"), 2), {URL: None})
    assert texts() == [
        f"archive.url is not set on broker 2; {place} on broker 1",
        f"the archive {place} is missing",
    ]
    Path("shop", RESTORE_FOLDER).mkdir()
    assert texts() == ["the restore into shop has not finished"]


def test_an_existing_cluster_gets_an_archive_but_no_tiered_storage(up: Up, tmp_path: Path) -> None:
    assert up(nodes=1).files.notes == ()
    assert "backed up as copies" in up(archive="backup", nodes=2).files.notes[-1]
    assert values(URL) == [str(tmp_path / "backup")] * 2
    assert [values(name) for name in NEW_CLUSTER] == [[None, None]] * 2


def test_a_cluster_that_has_had_an_archive_is_not_promised_a_backup(
    up: Up, monkeypatch: pytest.MonkeyPatch
) -> None:
    up(nodes=1)
    image = MetadataImage(configs={ALL_BROKERS: {Token(1, 1, "00").config_name: "0"}})
    monkeypatch.setattr("raftlog.ops.datadir.stored.read_metadata", lambda _: StoredMetadata(image))
    assert "nothing is archived until you run" in up(archive="backup").files.notes[-1]


@pytest.mark.parametrize(
    ("archive", "error"),
    [
        ("ftp://host/shop", "not ftp://"),
        ("s3://bucket/shop", "the bucket needs credentials: set the variables"),
        ("", "needs a directory"),
        ("shop/backup", "lost together"),
        (".", "lost together"),
        ("drive/shop", "drive is missing: mount"),
        ("full/file", "can't be created"),
        ("full", "is not empty: it has file"),
        ("taken", r"the archive of another cluster \(theirs\)"),
        ("a\nb", "must be an absolute directory"),
    ],
)
def test_a_wrong_place_is_refused_before_a_node_is_prepared(
    up: Up, archive: str, error: str
) -> None:
    Path("full").mkdir()
    Path("full/file").write_text("mine")
    claim(Path("taken"), "theirs")
    with pytest.raises(ClientError, match=error):
        up(archive=archive)
    assert values(URL) == []


def test_the_variables_of_aws_are_a_stored_choice_without_the_keys(
    up: Up, unchecked: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {
        "ACCESS_KEY_ID": "hidden-id",
        "SECRET_ACCESS_KEY": "hidden",
        "ENDPOINT_URL": "http://me:hidden@127.0.0.1:1",
    }.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    with pytest.raises(ClientError, match="AWS_ENDPOINT_URL must have no user"):
        up(archive="s3://bucket/shop")
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
    notes = up(archive="s3://bucket/shop/", nodes=1).files.notes
    assert "archive.s3.credentials=environment, archive.s3.endpoint=http://127.0.0.1:1" in notes[1]
    assert (values(URL), values("archive.s3.endpoint")) == (
        ["s3://bucket/shop"],
        ["http://127.0.0.1:1"],
    )
    unit = unit_of(Path("shop/node-1"), user="raftlog") if HAS_SYSTEMD else None
    assert unit is None or f"EnvironmentFile={Path('shop/node-1/archive.env').absolute()}\n" in unit
    assert "hidden" not in f"{notes} {unit} {config_of(Path('shop'), 1).read_text()}"
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    with pytest.raises(
        ClientError, match="needs the variables AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
    ):
        up()


def test_keys_are_stored_but_neither_passed_nor_printed(up: Up, unchecked: None) -> None:
    given = {"archive.s3.endpoint": "http://127.0.0.1:1", KEYS[0]: "hidden-id", KEYS[1]: "hidden"}
    cluster = up(archive="s3://bucket/shop", nodes=1, settings=given)
    assert [values(name) for name in given] == [[value] for value in given.values()]
    assert "hidden" not in f"{cluster.files.notes} {cluster.supervisor.nodes[0].reporting_command}"
    options = [word for name, value in given.items() for word in ("--set", f"{name}={value}")]
    voters = "1@127.0.0.1:1,2@127.0.0.1:2"
    printed = run_here(
        "quorum",
        "init",
        "--node-id",
        "1",
        "--voters",
        voters,
        "--dir",
        "m1",
        "--archive",
        "s3://bucket/shop",
        *options,
    )[0]
    assert "hidden" not in printed
    assert f"with --set: {', '.join(KEYS)}" in printed
    assert "--set archive.s3.endpoint=" in printed


def test_a_secret_in_a_variable_stays_out_of_the_files(
    up: Up, unchecked: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTLOG_ARCHIVE_S3_SECRET_ACCESS_KEY", "hidden")
    notes = up(
        archive="s3://bucket/shop",
        nodes=1,
        settings={"archive.s3.endpoint": "http://127.0.0.1:1", KEYS[0]: "id"},
    ).files.notes
    assert "each start needs RAFTLOG_ARCHIVE_S3_SECRET_ACCESS_KEY" in notes[1]
    assert values(KEYS[1]) == [None]
    assert (
        settings_of_store(read_properties(config_of(Path("shop"), 1))).archive_s3_secret_access_key
        == "hidden"
    )


@pytest.mark.parametrize("is_protected", [False, True], ids="is_protected={}".format)
def test_a_node_that_joins_asks_for_the_keys(is_protected: bool) -> None:
    with pytest.raises(ClientError, match=f"give {', '.join(KEYS)} with --set"):
        _copied_settings(
            {URL: "s3://bucket/shop", **dict.fromkeys(KEYS)}, {}, is_protected=is_protected
        )


def test_the_other_machines_get_the_archive_and_do_not_create_it(tmp_path: Path) -> None:
    place = tmp_path / "backup"
    voters = "1@127.0.0.1:1,2@127.0.0.1:2"
    options = (
        "--node-id",
        "1",
        "--voters",
        voters,
        "--dir",
        str(tmp_path / "m1"),
        "--brokers",
        "2",
        "--archive",
        str(place),
    )
    (line,) = [
        line
        for line in run_here("quorum", "init", *options)[0].splitlines()
        if "quorum init" in line
    ]
    shutil.rmtree(place)
    assert "the archive can't be used" in run_here(*shlex.split(line)[1:])[1]
    configs = list(tmp_path.rglob("server.properties"))
    assert len(configs) == 4
    assert not place.exists()
    assert all(
        read_properties(config).items() >= (NEW_CLUSTER | {URL: str(place)}).items()
        for config in configs
    )


def test_a_node_that_joins_inherits_the_archive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "home"))
    (place := tmp_path / "backup").mkdir()
    settings = NEW_CLUSTER | {URL: str(place)}
    with (
        Cluster(nodes=1, settings=settings) as cluster,
        Brokers(Session(cluster.bootstrap_servers, timeout_s=60)) as brokers,
    ):
        node = add_node(
            brokers,
            tmp_path / "new",
            listener="127.0.0.1:1",
            overrides={"metrics.listener": "127.0.0.1:2"},
        )
    assert read_properties(node.config).items() >= settings.items()
    assert node.archive_problem is None


def test_a_tilde_in_the_path_of_the_authorities_is_the_home() -> None:
    given = {
        "archive.s3.credentials": "anonymous",
        "archive.s3.endpoint": "https://127.0.0.1:1",
        "archive.s3.ca.location": "~/ca.pem",
    }
    assert (
        Path(store_settings("s3://bucket/shop", given, tell=print)["archive.s3.ca.location"])
        == Path.home() / "ca.pem"
    )


def test_a_wrong_prefix_of_a_bucket_gets_no_advice_about_drives(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "raftlog.ops.restore.procedure.open_store", lambda _: DirectoryStore(str(tmp_path))
    )
    options = (
        "--set=archive.s3.endpoint=http://127.0.0.1:1",
        f"--set={KEYS[0]}=id",
        f"--set={KEYS[1]}=secret",
    )
    assert (
        "Check the bucket and the prefix"
        in run_here("restore", "s3://bucket/typo", "--dry-run", *options, status=1)[1]
    )
