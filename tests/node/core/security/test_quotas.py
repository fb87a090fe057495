"""Which quota applies to a client, which clients share it, and how much it allows."""

from __future__ import annotations

import random
from typing import Any

import pytest

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.messages import (
    ApiKey,
    decode_request,
    encode_request_body,
    encode_response,
)
from raftlog.base.protocol.quotas import QuotaKey
from raftlog.base.slices import at_once
from raftlog.node.core.controller.quotas import decide_alter_client_quotas
from raftlog.node.core.metadata.entities import QuotaEntity
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.replay import apply_batch
from raftlog.node.core.security import quotas
from raftlog.node.core.security.quotas import ClientQuotas
from tests.seeds import SEED

PRODUCE = QuotaKey.PRODUCE
ALICE = ("user", "alice")
ANYBODY = ("user", None)
APP = ("client-id", "app")
ANY_APP = ("client-id", None)


def limited(values: dict[QuotaEntity, float], *, burst_s: float = 1) -> ClientQuotas:
    made = ClientQuotas(burst_s=burst_s, request_pause_s=1)
    made.follow({entity: {PRODUCE: value} for entity, value in values.items()})
    return made


def rate(found: ClientQuotas, user: str, client_id: str) -> float | None:
    bucket = found.of_client(user, client_id, now_ms=0).produce
    return None if bucket is None else bucket.rate


def test_the_most_specific_quota_counts() -> None:
    order: list[QuotaEntity] = [
        (APP, ALICE),
        (ANY_APP, ALICE),
        (ALICE,),
        (APP, ANYBODY),
        (ANY_APP, ANYBODY),
        (ANYBODY,),
        (APP,),
        (ANY_APP,),
    ]
    values: dict[QuotaEntity, float] = {entity: index + 1.0 for index, entity in enumerate(order)}
    while values:
        first = next(iter(values))
        assert rate(limited(values), "alice", "app") == values.pop(first)
    assert rate(limited(values), "alice", "app") is None


def test_clients_of_one_user_share_the_users_quota() -> None:
    both = limited({(ALICE,): 10, (ANYBODY,): 5})
    assert (
        both.of_client("alice", "a", now_ms=0).produce
        is both.of_client("alice", "b", now_ms=0).produce
    )
    assert (
        both.of_client("bob", "a", now_ms=0).produce
        is not both.of_client("eve", "a", now_ms=0).produce
    )
    each = limited({(ANY_APP, ALICE): 10})
    assert (
        each.of_client("alice", "a", now_ms=0).produce
        is not each.of_client("alice", "b", now_ms=0).produce
    )


def test_a_changed_quota_counts_at_once_and_others_keep_their_balance() -> None:
    found = limited({(ALICE,): 10, (("user", "bob"),): 10})
    for user in ("alice", "bob"):
        found.of_client(user, "", now_ms=0).produce.take(100, now_ms=0)
    found.follow({(ALICE,): {PRODUCE: 10}, (("user", "bob"),): {PRODUCE: 20}})
    assert found.of_client("alice", "", now_ms=0).produce.wait_ms(now_ms=0) > 0
    assert found.of_client("bob", "", now_ms=0).produce.wait_ms(now_ms=0) == 0


@pytest.mark.random
def test_a_client_that_waits_as_told_gets_its_rate() -> None:
    seed = SEED
    print("seed", seed)
    rng = random.Random(seed)
    bucket = limited({(ALICE,): 1000}, burst_s=2).of_client("alice", "", now_ms=0).produce
    assert bucket is not None
    now_ms = total = 0
    while now_ms < 100_000:
        size = rng.randrange(1, 5000)
        bucket.take(size, now_ms=now_ms)
        total += size
        now_ms += bucket.wait_ms(now_ms=now_ms)
    assert now_ms - 10_000 <= total <= now_ms + 2 * 1000 + 5000


def test_a_request_that_took_very_long_is_followed_by_a_short_pause() -> None:
    found = limited({})
    found.follow({(ALICE,): {QuotaKey.REQUEST: 1}})  # 10 ms of the event loop per second.
    bucket = found.of_client("alice", "", now_ms=0).request
    assert bucket is not None
    for _ in range(2):
        bucket.take(5000, now_ms=0)
        assert 990 <= bucket.wait_ms(now_ms=0) <= 1001
    assert bucket.wait_ms(now_ms=1001) == 0


def test_the_balances_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quotas, "CLIENTS_MAX", 3)
    found = limited({(ANYBODY,): 10})
    for number in range(50):
        found.of_client(str(number), "", now_ms=0)
    assert len(found._clients) <= 3
    assert len(found._buckets) <= 12


def alter(
    image: MetadataImage,
    entity: list[tuple[str, str | None]],
    *ops: tuple[str, float | None],
    validate_only: bool = False,
) -> tuple[Any, MetadataImage]:
    """Return the answer for the entity, and the next image. None removes a quota."""
    changes = [{"key": key, "value": value or 0.0, "remove": value is None} for key, value in ops]
    parts = [{"entity_type": kind, "entity_name": name} for kind, name in entity]
    fields = {"entries": [{"entity": parts, "ops": changes}], "validate_only": validate_only}
    key = ApiKey.ALTER_CLIENT_QUOTAS
    decision = at_once(
        decide_alter_client_quotas(
            image, decode_request(key, 1, memoryview(encode_request_body(key, 1, fields)))
        )
    )
    assert encode_response(key, 1, 1, decision.reply)
    records = list(decision.records)
    return decision.reply["entries"][0], apply_batch(
        image, records, offset=image.offset + len(records), epoch=1
    )[0]


def test_quotas_are_set_changed_and_removed() -> None:
    answer, image = alter(
        MetadataImage(),
        [("user", "alice"), ("client-id", None)],
        (PRODUCE, 5.0),
        (QuotaKey.REQUEST, 1.5),
    )
    entity = (("client-id", None), ("user", "alice"))
    assert answer["error_code"] is ErrorCode.none
    assert image.quotas == {entity: {PRODUCE: 5.0, QuotaKey.REQUEST: 1.5}}
    assert (
        alter(image, list(reversed(entity)), (PRODUCE, 6.0), validate_only=True)[1].quotas
        == image.quotas
    )
    _, image = alter(
        image, list(entity), (PRODUCE, None), (QuotaKey.REQUEST, None), (QuotaKey.FETCH, None)
    )
    assert image.quotas == {}


@pytest.mark.parametrize(
    ("entity", "op", "problem"),
    [
        ([], (PRODUCE, 1.0), "empty"),
        ([("user", "")], (PRODUCE, 1.0), "Empty user"),
        ([("group", "a")], (PRODUCE, 1.0), "Unhandled"),
        ([("user", "a"), ("user", "b")], (PRODUCE, 1.0), "duplicate"),
        ([("user", "a"), ("ip", "1.2.3.4")], (PRODUCE, 1.0), "combination"),
        ([("ip", "example")], (QuotaKey.CONNECTION, 1.0), "not a valid IP"),
        ([("ip", "1.2.3.4")], (PRODUCE, 1.0), "Invalid configuration key"),
        ([("user", "a")], ("speed", 1.0), "Invalid configuration key"),
        ([("user", "a")], (PRODUCE, -1.0), "greater than 0"),
        ([("user", "a")], (PRODUCE, float("nan")), "greater than 0"),
        ([("user", "a")], (PRODUCE, 1.5), "fractional"),
    ],
)
def test_invalid_quotas_are_refused(
    entity: list[tuple[str, str | None]], op: tuple[str, float], problem: str
) -> None:
    answer, image = alter(MetadataImage(), entity, op)
    assert answer["error_code"] is ErrorCode.invalid_request
    assert problem in answer["error_message"]
    assert not image.quotas


@pytest.mark.parametrize(
    "spellings",
    [
        ("::1", "0:0:0:0:0:0:0:1"),
        ("2001:DB8::1", "2001:db8:0:0:0:0:0:1"),
        ("::ffff:10.0.0.1", "10.0.0.1"),
    ],
)
def test_an_address_has_its_quota_in_any_spelling(spellings: tuple[str, str]) -> None:
    for stored, connecting in (spellings, spellings[::-1]):
        made = ClientQuotas(burst_s=1, request_pause_s=1)
        made.follow({(("ip", stored),): {QuotaKey.CONNECTION: 5}})
        assert made.of_address(connecting, now_ms=0).rate == 5
        assert made.of_address("::2", now_ms=0) is None
