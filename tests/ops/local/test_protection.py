"""The folder `security` of a cluster."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest

from raftlog.ops.local.security.authority import Authority
from raftlog.ops.local.security.protection import ADMIN, Protection


def test_an_interrupted_creation_can_be_repeated(tmp_path: Path) -> None:
    folder = tmp_path / "security"
    with (
        mock.patch.object(Authority, "save", side_effect=KeyboardInterrupt),
        pytest.raises(KeyboardInterrupt),
    ):
        Protection(folder)
    assert ADMIN in Protection(folder).passwords
    assert list(tmp_path.iterdir()) == [folder]
