"""How the registry learns whether subjects follow ACLs."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from raftlog.base.config.loading import load
from raftlog.base.config.security import REGISTRY_ACLS
from raftlog.clients.registry import logins
from raftlog.ops.local.security.protection import AUTHORIZER


@pytest.mark.parametrize(
    ("value", "acls", "is_enforced"),
    [
        (None, None, True),
        ("true", None, True),
        ("false", None, False),
        (None, False, False),
        ("false", True, True),
    ],
)
def test_acls_apply_unless_they_are_turned_off(
    value: str | None, acls: bool | None, is_enforced: bool
) -> None:
    topic = mock.Mock(broker_setting=mock.AsyncMock(return_value=value))
    users = logins.Logins("", {}, topic, acls=acls)
    asyncio.run(users._read_setting())
    assert users._uses_acls is is_enforced


def test_an_authorizer_turns_the_setting_on() -> None:
    node = {
        "node.id": "1",
        "controller.quorum.voters": "1@127.0.0.1:1",
        "listeners": "PLAINTEXT://127.0.0.1:2,CONTROLLER://127.0.0.1:1",
    }
    authorizer = {"authorizer.class.name": AUTHORIZER}
    values = [
        load(overrides=node | more).schema_registry_acls_enable
        for more in ({}, authorizer, authorizer | {REGISTRY_ACLS: "false"})
    ]
    assert values == [False, True, False]
