"""The authorizer: Kafka's rules, and the cost of a decision.

For random ACLs, it is compared with the same rules applied one by one.
"""

from __future__ import annotations

import random
import uuid
from itertools import count

import pytest

from raftlog.base.protocol.acls import Operation, PatternType, Permission, ResourceType
from raftlog.base.protocol.principals import Principal
from raftlog.node.core.metadata.records import AccessControlEntryRecord
from raftlog.node.core.security import authorizer
from raftlog.node.core.security.authorizer import Authorizer
from tests.seeds import SEED

ALICE = Principal("User", "alice")
BOB = Principal("User", "bob")
HOST = "10.0.0.1"
TOPIC = ResourceType.TOPIC
GROUP = ResourceType.GROUP
READ = Operation.READ
WRITE = Operation.WRITE
DESCRIBE = Operation.DESCRIBE
ALL = Operation.ALL
NUMBERS = count(1)


def acl(
    name: str,
    operation: Operation = READ,
    *,
    user: str = "User:alice",
    host: str = "*",
    pattern: PatternType = PatternType.LITERAL,
    permission: Permission = Permission.ALLOW,
    kind: ResourceType = TOPIC,
) -> AccessControlEntryRecord:
    return AccessControlEntryRecord(
        id=uuid.UUID(int=next(NUMBERS)),
        resource_type=kind,
        resource_name=name,
        pattern_type=pattern,
        principal=user,
        host=host,
        operation=operation,
        permission_type=permission,
    )


def with_acls(
    *acls: AccessControlEntryRecord,
    super_users: tuple[str, ...] = (),
    allow_without_acl: bool = False,
) -> Authorizer:
    made = Authorizer(super_users=super_users, allow_without_acl=allow_without_acl)
    made.follow({each.id: each for each in acls}, [each.id for each in acls])
    return made


@pytest.mark.parametrize(
    ("granted", "name", "allowed"),
    [
        pytest.param(acl("orders"), "orders", True, id="literal"),
        pytest.param(acl("orders"), "orders2", False, id="literal-is-no-prefix"),
        pytest.param(acl("orders", pattern=PatternType.PREFIXED), "orders2", True, id="prefix"),
        pytest.param(
            acl("orders", pattern=PatternType.PREFIXED), "order", False, id="shorter-than-prefix"
        ),
        pytest.param(acl("*"), "anything", True, id="wildcard"),
        pytest.param(
            acl("*", pattern=PatternType.PREFIXED),
            "anything",
            False,
            id="prefixed-star-is-no-wildcard",
        ),
        pytest.param(acl("orders", user="User:*"), "orders", True, id="any-user"),
        pytest.param(acl("orders", user="Group:*"), "orders", False, id="other-principal-type"),
        pytest.param(acl("orders", host=HOST), "orders", True, id="same-host"),
        pytest.param(acl("orders", host="10.0.0.2"), "orders", False, id="other-host"),
        pytest.param(acl("orders", ALL), "orders", True, id="all-operations"),
        pytest.param(acl("orders", WRITE), "orders", False, id="other-operation"),
        pytest.param(acl("orders", kind=GROUP), "orders", False, id="other-resource-type"),
    ],
)
def test_an_acl_allows_what_it_matches(
    granted: AccessControlEntryRecord, name: str, allowed: bool
) -> None:
    assert with_acls(granted).allows(ALICE, HOST, READ, TOPIC, name) is allowed


def test_an_acl_that_denies_wins_over_all_that_allow() -> None:
    both = with_acls(
        acl("*", ALL), acl("secret-", pattern=PatternType.PREFIXED, permission=Permission.DENY)
    )
    assert not both.allows(ALICE, HOST, READ, TOPIC, "secret-plan")
    assert both.allows(ALICE, HOST, WRITE, TOPIC, "secret-plan")
    assert both.allows(ALICE, HOST, READ, TOPIC, "plan")


def test_reading_implies_describing_but_denied_reading_does_not_deny_it() -> None:
    assert with_acls(acl("t", READ)).allows(ALICE, HOST, DESCRIBE, TOPIC, "t")
    assert with_acls(acl("t", Operation.ALTER_CONFIGS)).allows(
        ALICE, HOST, Operation.DESCRIBE_CONFIGS, TOPIC, "t"
    )
    assert not with_acls(acl("t", Operation.ALTER_CONFIGS)).allows(
        ALICE, HOST, DESCRIBE, TOPIC, "t"
    )
    denied = with_acls(acl("t", DESCRIBE), acl("t", READ, permission=Permission.DENY))
    assert denied.allows(ALICE, HOST, DESCRIBE, TOPIC, "t")
    assert not denied.allows(ALICE, HOST, READ, TOPIC, "t")


def test_super_users_may_do_everything_also_before_the_acls_are_known() -> None:
    loading = Authorizer(super_users=["User:alice"], allow_without_acl=True)
    assert loading.allows(ALICE, HOST, READ, TOPIC, "t")
    assert not loading.allows(BOB, HOST, READ, TOPIC, "t")
    assert with_acls(acl("*", ALL, permission=Permission.DENY), super_users=("User:alice",)).allows(
        ALICE, HOST, READ, TOPIC, "t"
    )


def test_resources_without_any_acl_can_be_open_to_everybody() -> None:
    lenient = with_acls(acl("t"), allow_without_acl=True)
    assert lenient.allows(BOB, HOST, READ, TOPIC, "other")
    assert not lenient.allows(BOB, HOST, READ, TOPIC, "t")


@pytest.mark.parametrize(
    ("acls", "allowed"),
    [
        pytest.param([], False, id="no-acls"),
        pytest.param([acl("t", WRITE)], True, id="allowed"),
        pytest.param([acl("t", READ)], False, id="other-operation"),
        pytest.param([acl("t", WRITE, kind=GROUP)], False, id="other-resource-type"),
        pytest.param(
            [acl("t", WRITE), acl("t", WRITE, permission=Permission.DENY)], False, id="denied"
        ),
        pytest.param(
            [acl("t", WRITE), acl("t", WRITE, permission=Permission.DENY, user="User:bob")],
            True,
            id="denied-to-another-user",
        ),
        pytest.param(
            [
                acl("team-a", WRITE),
                acl("team", WRITE, permission=Permission.DENY, pattern=PatternType.PREFIXED),
            ],
            False,
            id="denied-by-prefix",
        ),
        pytest.param(
            [
                acl("team", WRITE, pattern=PatternType.PREFIXED),
                acl("team-a", WRITE, permission=Permission.DENY, pattern=PatternType.PREFIXED),
            ],
            True,
            id="longer-prefix-denied",
        ),
        pytest.param(
            [
                acl("*", ALL),
                acl("team", WRITE, permission=Permission.DENY, pattern=PatternType.PREFIXED),
            ],
            True,
            id="wildcard-with-denied-prefix",
        ),
        pytest.param(
            [acl("t", WRITE), acl("*", ALL, permission=Permission.DENY)], False, id="all-denied"
        ),
    ],
)
def test_permission_for_any_resource_of_a_type(
    acls: list[AccessControlEntryRecord], allowed: bool
) -> None:
    assert with_acls(*acls).allows(ALICE, HOST, WRITE, TOPIC, None) is allowed


def test_a_change_of_the_acls_counts_at_once() -> None:
    granted = acl("team-", pattern=PatternType.PREFIXED)
    changing = with_acls(granted)
    assert changing.allows(ALICE, HOST, READ, TOPIC, "team-a")
    changing.follow({}, [granted.id])
    assert not changing.allows(ALICE, HOST, READ, TOPIC, "team-a")


def allowed_by_search(
    acls: list[AccessControlEntryRecord], user: str, host: str, operation: int, kind: int, name: str
) -> bool:
    """The rules, applied to every ACL."""
    found = set()
    for each in acls:
        literal = each.pattern_type == PatternType.LITERAL
        named = (
            each.resource_name in (name, "*") if literal else name.startswith(each.resource_name)
        )
        if (
            each.resource_type != kind
            or not named
            or each.principal not in (user, "User:*")
            or each.host not in ("*", host)
        ):
            continue
        implied = {int(DESCRIBE): (READ, WRITE, DESCRIBE, Operation.DELETE, Operation.ALTER)}.get(
            operation, (operation,)
        )
        if each.operation in (operation, ALL) or (
            each.permission_type == Permission.ALLOW and each.operation in implied
        ):
            found.add(each.permission_type)
    return found == {Permission.ALLOW}


@pytest.mark.random
def test_random_acls_are_applied_as_if_each_was_looked_at() -> None:
    seed = SEED
    print("seed", seed)
    rng = random.Random(seed)
    names = ["a", "ab", "abc", "b", "bc", "*"]
    present: dict[uuid.UUID, AccessControlEntryRecord] = {}
    tested = Authorizer()
    for _ in range(300):
        if present and rng.random() < 0.4:
            changed = rng.choice(list(present))
            del present[changed]
        else:
            new = acl(
                rng.choice(names),
                rng.choice([READ, WRITE, DESCRIBE, ALL]),
                user=rng.choice(["User:alice", "User:bob", "User:*"]),
                host=rng.choice(["*", HOST, "10.0.0.2"]),
                pattern=rng.choice([PatternType.LITERAL, PatternType.PREFIXED]),
                permission=rng.choice([Permission.ALLOW, Permission.ALLOW, Permission.DENY]),
                kind=rng.choice([TOPIC, GROUP]),
            )
            changed = new.id
            present[changed] = new
        tested.follow(dict(present), [changed])
        if rng.random() < 0.5:
            tested.take_over(1)  # A decision does the rest.
            continue
        for _ in range(20):
            who = rng.choice([ALICE, BOB])
            operation = rng.choice([READ, WRITE, DESCRIBE])
            kind = rng.choice([TOPIC, GROUP])
            name = rng.choice(names)
            expected = allowed_by_search(
                list(present.values()), str(who), HOST, operation, kind, name
            )
            assert tested.allows(who, HOST, operation, kind, name) is expected, (
                who,
                operation,
                kind,
                name,
            )


def test_the_kept_decisions_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authorizer, "PRINCIPALS_MAX", 3)
    monkeypatch.setattr(authorizer, "DECISIONS_MAX", 5)
    small = with_acls(acl("*"))
    for number in range(20):
        assert small.allows(ALICE, HOST, READ, TOPIC, f"t{number}")
        assert not small.allows(Principal("User", str(number)), HOST, READ, TOPIC, "t")
    assert len(small._decisions) <= 3
    assert all(len(decisions) <= 5 for decisions in small._decisions.values())
