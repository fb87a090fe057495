"""Delegation tokens: their lifetimes, and who may change them."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest

from raftlog.base.config.loading import load
from raftlog.base.errors import (
    ApiError,
    DelegationTokenAuthDisabled,
    DelegationTokenExpired,
    DelegationTokenNotFound,
    DelegationTokenOwnerMismatch,
    DelegationTokenRequestNotAllowed,
    InvalidPrincipalType,
)
from raftlog.base.protocol.principals import ANONYMOUS, Principal
from raftlog.node.core.controller import tokens
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.replay import apply_batch

ALICE, BOB, EVE = (Principal("User", name) for name in ("alice", "bob", "eve"))
SETTINGS = load(
    overrides={
        "node.id": "1",
        "controller.quorum.voters": "1@h:1",
        "listeners": "PLAINTEXT://h:2,CONTROLLER://h:1",
        "delegation.token.secret.key": "secret",
        "delegation.token.max.lifetime.ms": "1000",
        "delegation.token.expiry.time.ms": "100",
    }
)


def at(now_ms: int, principal: Principal = ALICE) -> tokens.TokenContext:
    return tokens.TokenContext(principal, SETTINGS, now_ms)


def creation(*renewers: Principal, lifetime_ms: int = -1) -> Any:
    return SimpleNamespace(
        renewers=[
            SimpleNamespace(principal_type=renewer.kind, principal_name=renewer.name)
            for renewer in renewers
        ],
        max_lifetime=lifetime_ms,
    )


def create(
    image: MetadataImage, asked: Any, context: tokens.TokenContext
) -> tuple[MetadataImage, dict[str, Any]]:
    decision = tokens.decide_create_token(image, asked, context, rng=random.Random(1))
    return apply(image, decision.records), decision.reply


def apply(image: MetadataImage, records: Any) -> MetadataImage:
    return apply_batch(image, list(records), offset=image.offset + len(records), epoch=1)[0]


def test_the_life_of_a_token() -> None:
    image, created = create(MetadataImage(), creation(BOB), at(5000))
    assert (created["principal_name"], created["expiry_timestamp"], created["max_timestamp"]) == (
        "alice",
        5100,
        6000,
    )
    renewal = SimpleNamespace(hmac=created["hmac"], renew_period=-1)
    for now_ms, principal, until_ms in ((5050, BOB, 5150), (5150, ALICE, 5250)):
        decision = tokens.decide_renew_token(image, renewal, at(now_ms, principal))
        assert decision.reply["expiry_timestamp"] == until_ms
        image = apply(image, decision.records)
    assert not tokens.decide_remove_expired(image, now_ms=5250).records
    with pytest.raises(DelegationTokenExpired):
        tokens.decide_renew_token(image, renewal, at(5251))
    assert not apply(image, tokens.decide_remove_expired(image, now_ms=5251).records).tokens


def test_a_token_does_not_live_longer_than_was_asked_for() -> None:
    image, created = create(MetadataImage(), creation(lifetime_ms=30), at(5000))
    assert (created["expiry_timestamp"], created["max_timestamp"]) == (5030, 5030)
    later = tokens.decide_expire_token(
        image, SimpleNamespace(hmac=created["hmac"], expiry_time_period=500), at(5010)
    )
    assert later.reply["expiry_timestamp"] == 5030
    now = tokens.decide_expire_token(
        image, SimpleNamespace(hmac=created["hmac"], expiry_time_period=-1), at(5010)
    )
    assert isinstance(now.records[0], r.RemoveDelegationTokenRecord)


@pytest.mark.parametrize(
    ("context", "error"),
    [
        pytest.param(at(0, ANONYMOUS), DelegationTokenRequestNotAllowed, id="anonymous"),
        pytest.param(
            at(0, Principal("User", "alice", is_token=True)),
            DelegationTokenRequestNotAllowed,
            id="logged-in-with-token",
        ),
        pytest.param(
            at(0)._replace(
                settings=load(
                    overrides={
                        "node.id": "1",
                        "controller.quorum.voters": "1@h:1",
                        "listeners": "PLAINTEXT://h:2,CONTROLLER://h:1",
                    }
                )
            ),
            DelegationTokenAuthDisabled,
            id="tokens-disabled",
        ),
    ],
)
def test_who_may_not_have_a_token(context: tokens.TokenContext, error: type[ApiError]) -> None:
    with pytest.raises(error):
        create(MetadataImage(), creation(), context)


def test_others_can_not_change_a_token() -> None:
    image, created = create(MetadataImage(), creation(BOB), at(0))
    with pytest.raises(DelegationTokenOwnerMismatch):
        tokens.decide_renew_token(
            image, SimpleNamespace(hmac=created["hmac"], renew_period=-1), at(1, EVE)
        )
    with pytest.raises(DelegationTokenNotFound):
        tokens.decide_renew_token(image, SimpleNamespace(hmac=b"x", renew_period=-1), at(1))
    with pytest.raises(InvalidPrincipalType):
        create(image, creation(Principal("Group", "g")), at(0))
