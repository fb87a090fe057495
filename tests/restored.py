"""Runs the directories that `raftlog restore` has written, in the test kit.

That is cheaper than `raftlog up`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

from raftlog.base.ids import parse_uuid
from raftlog.ops.local.files.node_files import read_properties
from raftlog.testing import Cluster
from tests.waiting import PATIENT


@contextlib.contextmanager
def in_kit(directory: Path) -> Iterator[Cluster]:
    homes = sorted(directory.glob("node-*"))
    settings = read_properties(directory / "node-1" / "server.properties")
    cluster_id = read_properties(homes[0] / "data" / "meta.properties")["cluster.id"]
    (directory / "kit").mkdir()
    for home in homes:
        (home / "data").rename(directory / "kit" / home.name)
    own = {
        name: value
        for name, value in settings.items()
        if name.startswith(("archive.", "log.retention."))
    }
    with mock.patch("raftlog.testing.cluster.uuid", uuid4=lambda: parse_uuid(cluster_id)):
        cluster = Cluster(len(homes), PATIENT | own, directory=str(directory / "kit"))
    with cluster:
        yield cluster
