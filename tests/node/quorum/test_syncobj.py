"""Another version of pysyncobj than the expected one is refused."""

from __future__ import annotations

import socket
from types import SimpleNamespace

import pytest

from raftlog.node.quorum.engine import syncobj


def test_the_installed_version_is_accepted() -> None:
    syncobj.check(syncobj.own_copy())


def test_copies_share_no_globals() -> None:
    one = syncobj.own_copy()
    other = syncobj.own_copy()
    one.monotonicTime = lambda: 0.0
    assert other.monotonicTime is not one.monotonicTime


def test_another_version_is_refused() -> None:
    module = syncobj.own_copy()
    module.VERSION = "0.3.18"
    with pytest.raises(syncobj.EngineMismatch, match=r"0\.3\.17 is needed, 0\.3\.18 is installed"):
        syncobj.check(module)


def test_missing_names_are_reported() -> None:
    module = syncobj.own_copy()
    del module.createPoller
    del module.SyncObj.doTick
    with pytest.raises(syncobj.EngineMismatch, match=r"lacks createPoller, doTick$"):
        syncobj.check(module)
    with pytest.raises(syncobj.EngineMismatch, match="lacks _SyncObj__commandsQueue"):
        syncobj.check_attributes(SimpleNamespace())


def test_pysyncobj_leaves_the_socket_module_as_it_is() -> None:
    assert socket.inet_ntop(socket.AF_INET, bytes([127, 0, 0, 1])) == "127.0.0.1"
