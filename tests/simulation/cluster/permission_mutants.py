"""Planted bugs in the authorization. Each breaks another check of `permissions.py`."""

from __future__ import annotations

from functools import partial
from typing import Any
from unittest import mock

from raftlog.node.core.security.authorizer import Authorizer
from raftlog.node.server.apis.fetch import FetchHandlers
from raftlog.node.server.authorization.access import Access
from tests.simulation.cluster.planting import around
from tests.simulation.cluster.planting import mutant as planted

mutant = partial(planted, needs_permissions=True)


@mutant("decisions are kept when the ACLs change")
def decisions_outlive_acls() -> Any:
    def wrong(right: Any, self: Authorizer, *arguments: Any) -> None:
        kept = dict(self._decisions)
        right(self, *arguments)
        self._decisions.update(kept)

    return around(Authorizer, "follow", wrong)


@mutant("everybody may write")
def produce_without_permission() -> Any:
    return mock.patch("raftlog.node.server.apis.produce._check_access", lambda *_: None)


@mutant("a fetch session is checked only when it begins")
def fetch_sessions_keep_permission() -> Any:
    def wrong(right: Any, self: FetchHandlers, access: Access, context: Any, request: Any) -> Any:
        return (
            right(self, access, context, request)
            if request.session_epoch <= 0
            else lambda _topic: True
        )

    return around(FetchHandlers, "_permission", wrong)


@mutant("Metadata lists topics that the user may not see")
def metadata_lists_all_topics() -> Any:
    return mock.patch("raftlog.node.server.authorization.guards._describes", lambda *_, **__: True)
