"""`raftlog down` warns if a node has not said that the archive has everything. No node is started."""

from __future__ import annotations

import json
from pathlib import Path
from unittest import mock

import pytest

from raftlog.local.node_files import LOG_FILE, config_of
from raftlog.protocol.archive_report import LEFT_NOTHING, LEFT_SOMETHING
from tests.in_process import run_here
from tests.json_fields import check_fields

ARCHIVE = "archive.url=/a\n"


@pytest.mark.parametrize(
    ("settings", "before", "at_stop", "warns"),
    [
        ("", "", "", False),
        ("", "", LEFT_SOMETHING, True),  # The archive is in a variable.
        (ARCHIVE, LEFT_SOMETHING, LEFT_NOTHING, False),
        (ARCHIVE, LEFT_NOTHING, LEFT_SOMETHING, True),
        (ARCHIVE, LEFT_NOTHING, "", True),  # The node was killed.
        (ARCHIVE + "archive.read.only=true", "", "", False),
        (ARCHIVE + "process.roles=controller", "", "", False),
    ],
)
def test_down_warns_of_what_the_archive_may_lack(tmp_path: Path, settings: str, before: str, at_stop: str, warns: bool) -> None:
    config = config_of(tmp_path, 1)
    config.parent.mkdir()
    config.write_text(settings)

    def down(*options: str) -> tuple[str, str]:
        (log := config.with_name(LOG_FILE)).write_text(before)
        with mock.patch("raftlog_cli.commands.local.down.stop_cluster", side_effect=lambda *_, **__: [log.write_text(before + at_stop), 7][1]):
            return run_here(*options, "down", "--dir", str(tmp_path))

    assert ("warning: the archive may lack" in down()[1]) == warns
    found = json.loads(down("--json")[0])
    check_fields("down", found if warns else found | {"warning": ""})
    assert ("warning" in found) == warns
