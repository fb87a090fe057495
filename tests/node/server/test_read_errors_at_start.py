"""Only a wrong path or a missing permission keeps a service manager from restarting a node."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from unittest import mock

import pytest

from raftlog.base.config.security import SecuritySettings
from raftlog.base.errors import ConfigError, FileUnavailable
from raftlog.node.network.security import keystores
from raftlog.node.server import run

CAUSES = {errno.EIO: True, errno.ESTALE: True, errno.ENOENT: False, errno.EACCES: False}


def failing(number: int) -> mock.Mock:
    return mock.Mock(side_effect=OSError(number, os.strerror(number)))


@pytest.mark.parametrize(("number", "may_pass"), CAUSES.items())
@pytest.mark.parametrize("setting", ["ssl_keystore_location", "ssl_truststore_location"])
def test_a_store_that_cannot_be_read(
    monkeypatch: pytest.MonkeyPatch, setting: str, number: int, may_pass: bool
) -> None:
    monkeypatch.setattr(keystores, "open", failing(number), raising=False)
    with pytest.raises(ConfigError, match=r"can't read node\.pem") as raised:
        keystores.read_stores(SecuritySettings(**{setting: "node.pem"}))
    assert isinstance(raised.value, FileUnavailable) is may_pass


@pytest.mark.parametrize(("number", "may_pass"), CAUSES.items())
def test_settings_that_cannot_be_read(
    monkeypatch: pytest.MonkeyPatch, number: int, may_pass: bool
) -> None:
    monkeypatch.setattr(run, "read_text", failing(number))
    assert run.main(Path("server.properties")) == (run.EXIT_FAILED if may_pass else run.EXIT_USAGE)
