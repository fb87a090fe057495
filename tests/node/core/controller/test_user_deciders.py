"""Changes of SCRAM users.

The keys must be those that an independent library computes from the password.
"""

from __future__ import annotations

import hashlib
from types import SimpleNamespace
from typing import Any

import pytest
from scramp import ScramMechanism

from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.errors import ErrorCode
from raftlog.base.slices import at_once
from raftlog.node.core.controller.users import decide_alter_user_scram_credentials
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.features import LOGIN_FEATURE_PREFIX, bootstrap_records
from raftlog.node.core.metadata.image import MetadataImage
from tests.node.core.controller.images import applied, fields, register, registration

SALT = b"a salt of 20 bytes.."
JAAS = 'ScramLoginModule required username="node" password="{}";'
NODE = {
    "node.id": "1",
    "controller.quorum.voters": "1@127.0.0.1:1",
    "listeners": "PLAINTEXT://127.0.0.1:2,CONTROLLER://127.0.0.1:1",
}
WITHOUT_LOGIN = load(overrides=NODE)


def logging_in_with(password: str) -> Settings:
    login = {
        "listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT",
        "sasl.enabled.mechanisms": "SCRAM-SHA-256",
        "sasl.mechanism.inter.broker.protocol": "SCRAM-SHA-256",
        "sasl.jaas.config": JAAS.format(password),
    }
    return load(overrides=NODE | login)


def upsertion(name: str, *, mechanism: int = 1, iterations: int = 4096, salt: bytes = SALT) -> Any:
    salted = hashlib.pbkdf2_hmac(
        {2: "sha512"}.get(mechanism, "sha256"), b"secret", salt, iterations
    )
    return SimpleNamespace(
        name=name, mechanism=mechanism, iterations=iterations, salt=salt, salted_password=salted
    )


def deletion(name: str, *, mechanism: int = 1) -> Any:
    return SimpleNamespace(name=name, mechanism=mechanism)


def decide(
    image: MetadataImage, *changes: Any, settings: Settings = WITHOUT_LOGIN
) -> tuple[list[r.MetadataRecord], dict[str, tuple[ErrorCode, str | None]]]:
    is_upsertion = [hasattr(change, "salt") for change in changes]
    request = SimpleNamespace(
        deletions=[
            change for change, upserts in zip(changes, is_upsertion, strict=True) if not upserts
        ],
        upsertions=[
            change for change, upserts in zip(changes, is_upsertion, strict=True) if upserts
        ],
    )
    decision = at_once(decide_alter_user_scram_credentials(image, request, settings=settings))
    return list(decision.records), {
        result["user"]: (result["error_code"], result["error_message"])
        for result in decision.reply["results"]
    }


def test_the_keys_of_a_password() -> None:
    for mechanism, name in ((1, "SCRAM-SHA-256"), (2, "SCRAM-SHA-512")):
        records, _ = decide(
            MetadataImage(), upsertion("alice", mechanism=mechanism, iterations=5000)
        )
        _, stored_key, server_key, _ = ScramMechanism(name).make_auth_info("secret", 5000, SALT)
        expected = r.UserScramCredentialRecord(
            name="alice",
            mechanism=mechanism,
            salt=SALT,
            stored_key=stored_key,
            server_key=server_key,
            iterations=5000,
        )
        assert records == [expected]


def test_each_user_gets_its_own_result() -> None:
    known = decide(MetadataImage(), upsertion("old"))[0][0]
    assert isinstance(known, r.UserScramCredentialRecord)
    image = MetadataImage(scram={("old", 1): known})
    changes = [
        deletion("old"),
        deletion("none"),
        upsertion("new"),
        upsertion("twice"),
        upsertion("twice", mechanism=2),
        upsertion("few", iterations=4095),
        upsertion("many", iterations=16385),
        upsertion("short", salt=b"salt"),
        upsertion("other", mechanism=3),
        upsertion(""),
    ]
    records, results = decide(image, *changes)
    assert [type(record).__name__ for record in records] == [
        "RemoveUserScramCredentialRecord",
        *["UserScramCredentialRecord"] * 2,
    ]
    assert results == {
        "old": (ErrorCode.none, None),
        "none": (
            ErrorCode.resource_not_found,
            "Attempt to delete a user credential that does not exist",
        ),
        "new": (ErrorCode.none, None),
        "twice": (
            ErrorCode.duplicate_resource,
            "A user credential cannot be altered twice in the same request",
        ),
        "few": (ErrorCode.unacceptable_credential, "Too few iterations"),
        "many": (ErrorCode.unacceptable_credential, "Too many iterations"),
        "short": (ErrorCode.none, None),
        "other": (ErrorCode.unsupported_sasl_mechanism, "Unknown SCRAM mechanism"),
        "": (ErrorCode.unacceptable_credential, "Username must not be empty"),
    }


def with_broker(user: str | None) -> MetadataImage:
    """Return an image whose broker has registered this user. Its password is `secret`."""
    names = [] if user is None else [f"{LOGIN_FEATURE_PREFIX}SCRAM-SHA-256.{user}"]
    login = [fields(name=name, min_supported_version=0, max_supported_version=1) for name in names]
    image = applied(MetadataImage(), bootstrap_records())
    request = registration(2, features=(*registration(2).features, *login))
    image = applied(image, register(image, request).records)
    for change in (upsertion("node"), upsertion("node", mechanism=2), upsertion("node.2")):
        image = applied(image, decide(image, change)[0])
    return image


@pytest.mark.parametrize(
    ("registered", "password", "change", "is_refused"),
    [
        ("node", "secret", deletion("node"), True),
        ("node", "secret", deletion("node", mechanism=2), False),
        ("node", "secret", upsertion("node", salt=b"another salt"), False),
        ("node", "other", upsertion("node"), True),
        (None, "secret", deletion("node"), True),  # A broker of an older release.
        ("node", None, deletion("node"), True),  # A controller without the brokers' settings.
        ("node", None, upsertion("node"), True),
        ("node.2", "secret", deletion("node.2"), True),
        ("node.2", "secret", deletion("node"), False),
        ("missing", None, upsertion("missing"), False),
    ],
)
def test_brokers_are_not_locked_out(
    registered: str | None, password: str | None, change: Any, is_refused: bool
) -> None:
    settings = WITHOUT_LOGIN if password is None else logging_in_with(password)
    records, results = decide(with_broker(registered), change, settings=settings)
    code, _ = results[change.name]
    assert code == (ErrorCode.policy_violation if is_refused else ErrorCode.none)
    assert bool(records) != is_refused


def test_the_password_of_brokers_may_follow_their_dynamic_config() -> None:
    config = r.ConfigRecord(
        resource_type=r.RESOURCE_BROKER,
        resource_name="2",
        name="listener.name.plaintext.scram-sha-256.sasl.jaas.config",
        value=JAAS.format("secret"),
    )
    image = applied(with_broker("node"), [config])
    records, _ = decide(image, upsertion("node"), settings=logging_in_with("former"))
    assert len(records) == 1
