"""`raftlog down` warns if a node has not said that the archive has everything.

No node is started.
"""

from __future__ import annotations

import json
from pathlib import Path
from unittest import mock

import pytest

from raftlog.clients.connection.errors import ClientError
from raftlog.node.core.archive.last_stop import LAST_STOP_FILE, REFUSED, LastStop
from raftlog.ops.local.files.node_files import config_of
from raftlog.ops.local.up.last_uploads import LastUploads
from raftlog.ops.local.up.lost_nodes import recover_nodes
from tests.in_process import run_here
from tests.json_fields import check_fields

LACKING = "the last records of 1 partition, such as orders-0"
ARCHIVE = "archive.url=/a\n"


@pytest.mark.parametrize(
    ("settings", "before", "at_stop", "warns"),
    [
        pytest.param("", None, None, False, id="no-archive"),
        pytest.param("", LACKING, None, False, id="archive-given-up"),  # The archive was given up.
        # The archive is in a variable.
        pytest.param("", None, LACKING, True, id="archive-in-a-variable"),
        pytest.param(ARCHIVE, LACKING, "", False, id="complete-at-stop"),
        pytest.param(ARCHIVE, "", LACKING, True, id="incomplete-at-stop"),
        pytest.param(ARCHIVE, "", None, True, id="killed"),  # The node was killed.
        pytest.param(ARCHIVE + "archive.read.only=true", None, None, False, id="read-only"),
        pytest.param(ARCHIVE + "process.roles=controller", None, None, False, id="controller"),
    ],
)
def test_down_warns_of_what_the_archive_may_lack(
    tmp_path: Path, settings: str, before: str | None, at_stop: str | None, warns: bool
) -> None:
    config = config_of(tmp_path, 1)
    config.parent.mkdir()
    config.write_text(f"log.dirs={tmp_path.as_posix()}\n{settings}")

    def leave(lacks: str | None, *, stopped_ms: int) -> None:
        if lacks is not None:
            stop = LastStop(stopped_ms=stopped_ms, lacks=lacks)
            (tmp_path / LAST_STOP_FILE).write_bytes(stop.encode())

    def stop_cluster(*_: object, **__: object) -> int:
        leave(at_stop, stopped_ms=2)
        return 7

    def down(*options: str) -> tuple[str, str]:
        (tmp_path / LAST_STOP_FILE).unlink(missing_ok=True)
        leave(before, stopped_ms=1)
        with mock.patch("raftlog_cli.commands.local.down.stop_cluster", stop_cluster):
            return run_here(*options, "down", "--dir", str(tmp_path))

    assert ("warning: the archive may lack" in down()[1]) == warns
    found = json.loads(down("--json")[0])
    check_fields("down", found if warns else found | {"warning": ""})
    assert ("warning" in found) == warns


def test_a_refused_cluster_is_not_told_to_archive(tmp_path: Path) -> None:
    config = config_of(tmp_path, 1)
    config.parent.mkdir()
    config.write_text(f"log.dirs={tmp_path.as_posix()}\n{ARCHIVE}")
    uploads = LastUploads(tmp_path)
    (tmp_path / LAST_STOP_FILE).write_bytes(LastStop(stopped_ms=1, lacks=REFUSED).encode())
    warning = uploads.warning() or ""
    assert "keep this directory" in warning
    assert "cluster archive" not in warning


def test_up_names_the_restore_if_only_the_archive_is_left(tmp_path: Path) -> None:
    config = config_of(tmp_path, 1)
    config.parent.mkdir()
    config.write_text(f"log.dirs={tmp_path.as_posix()}/gone\n{ARCHIVE}")
    with pytest.raises(ClientError, match="raftlog restore /a --dir NEW") as raised:
        recover_nodes(tmp_path, [1], count=1, replaced=(), protection=None)
    assert "delete" not in str(raised.value)


def test_the_first_version_of_the_file_is_read() -> None:
    sample = Path(__file__).parents[2] / "released" / "archive-stop-1" / LAST_STOP_FILE
    assert LastStop.decode(sample.read_bytes()).lacks == LACKING
