"""`free_archive` deletes objects before it records the deletion only if the store is full."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

import pytest

from raftlog.base.protocol.archive_questions import (
    FREE,
    FREE_RESTORE_POINTS,
    FREE_UNNEEDED,
    NOW,
    ArchiveAnswer,
)
from raftlog.base.protocol.archive_report import FULL
from raftlog.clients.admin.archive import ArchiveAdmin
from raftlog.clients.connection.errors import ClientError


@pytest.mark.parametrize(
    ("store", "expected"),
    [
        ("has room", [NOW, FREE, NOW, FREE_RESTORE_POINTS]),
        ("is full", [FREE_UNNEEDED, FREE, NOW, FREE_RESTORE_POINTS]),
        ("fills up", [NOW, FREE_UNNEEDED, FREE, NOW, FREE_RESTORE_POINTS]),
        ("is held back", [NOW]),
    ],
)
def test_a_restore_point_is_recorded_before_the_deletions(store: str, expected: list[str]) -> None:
    full = SimpleNamespace(kind=FULL)
    report = SimpleNamespace(problems=[full] if store == "is full" else [])
    steps: list[str] = []

    def archive_now(*_: object, **__: object) -> None:
        steps.append(NOW)
        if steps == [NOW] and store != "has room":
            report.problems += [full] if store == "fills up" else []
            raise ClientError("the archive is not complete")

    admin = object.__new__(ArchiveAdmin)
    with mock.patch.multiple(
        admin,
        _writable_archive=lambda: {1: report},
        _archive_now=archive_now,
        _answer=lambda *_: ArchiveAnswer(lines=("2 restore points",)),
        _order_all=lambda _previews, what, _wait_s: steps.append(what) or [],
    ):
        if store == "is held back":
            with pytest.raises(ClientError, match="Nothing was given up"):
                admin.free_archive()
        else:
            admin.free_archive()
    assert steps == expected
