"""Changes of the users that log in with SCRAM. Source: KIP-554.

Unlike in Kafka, a user's delegation tokens are removed with its last credential, and the credential
with which brokers log in to each other is protected.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from raftlog.base.config.node import Settings
from raftlog.base.errors import (
    ApiError,
    DuplicateResource,
    ErrorCode,
    PolicyViolation,
    ResourceNotFound,
    UnacceptableCredential,
    UnsupportedSaslMechanism,
)
from raftlog.base.ids import NodeId
from raftlog.node.core.decision import Deciding, Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.configs import BrokerConfigs
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.security import scram
from raftlog.node.core.security.broker_login import BrokerLogin, broker_login


def decide_alter_user_scram_credentials(
    image: MetadataImage, request: Any, *, settings: Settings
) -> Deciding[r.MetadataRecord, dict[str, Any]]:
    """Decide AlterUserScramCredentials. Each user is changed, or gets an error of its own."""
    changes = [*request.deletions, *request.upsertions]
    times = Counter(change.name for change in changes)
    records: list[r.MetadataRecord] = []
    results = {}
    deleted: set[str] = set()  # The principals that lose their last credential.
    logins: dict[BrokerLogin, NodeId] = {}
    for node_id in sorted(image.brokers):
        yield
        if (login := _login_of(image, settings, node_id)) is not None:
            logins.setdefault(login, node_id)

    for change in changes:
        yield
        code = ErrorCode.none
        message = None
        try:
            if times[change.name] > 1:
                raise DuplicateResource(
                    "A user credential cannot be altered twice in the same request"
                )
            record = _record(image, change)
            _check_broker_logins(image, change, logins)
            records.append(record)
            if _is_deletion(change) and len(scram.mechanisms_of(image.scram, change.name)) == 1:
                deleted.add(f"User:{change.name}")
        except ApiError as error:
            code = error.code
            message = str(error)
        results[change.name] = {"user": change.name, "error_code": code, "error_message": message}
    if deleted:
        records += _token_records(image, deleted)
    return Decision(records, {"results": list(results.values())})


def _is_deletion(change: Any) -> bool:
    return not hasattr(change, "salt")


def _record(image: MetadataImage, change: Any) -> r.MetadataRecord:
    """Return the record for one deletion or upsertion. Raises ApiError."""
    if not change.name:
        raise UnacceptableCredential("Username must not be empty")
    if change.mechanism not in scram.HASHES:
        raise UnsupportedSaslMechanism("Unknown SCRAM mechanism")
    if _is_deletion(change):
        if (change.name, change.mechanism) not in image.scram:
            raise ResourceNotFound("Attempt to delete a user credential that does not exist")
        return r.RemoveUserScramCredentialRecord(name=change.name, mechanism=change.mechanism)
    if change.iterations < scram.ITERATIONS_MIN:
        raise UnacceptableCredential("Too few iterations")
    if change.iterations > scram.ITERATIONS_MAX:
        raise UnacceptableCredential("Too many iterations")
    return scram.credential(
        change.name,
        change.mechanism,
        salt=bytes(change.salt),
        iterations=change.iterations,
        salted_password=bytes(change.salted_password),
    )


def _token_records(image: MetadataImage, deleted: set[str]) -> Iterator[r.MetadataRecord]:
    """Remove the tokens of deleted principals, and their right to renew the tokens of others.

    A renewer may read a token's password, and so could a later user of the same name.
    """
    for token in image.tokens.values():
        if token.owner in deleted:
            yield r.RemoveDelegationTokenRecord(token_id=token.token_id)
        elif not deleted.isdisjoint(token.renewers):
            yield replace(
                token, renewers=tuple(each for each in token.renewers if each not in deleted)
            )


def _login_of(image: MetadataImage, settings: Settings, node_id: NodeId) -> BrokerLogin | None:
    """Return the SCRAM login of a broker, as far as the controller with these settings knows it.

    A broker registers the user in its file, but no password. Nodes with the same user have the same
    password, so the controller's own settings may tell it. Older releases register no user.
    """
    assumed = broker_login(BrokerConfigs.of(settings, image, node_id).in_force())
    registered = image.brokers[node_id].login
    is_overridden = assumed != broker_login(settings)  # By a dynamic config of that broker.
    if registered is None or is_overridden or registered == str(assumed):
        return assumed
    return BrokerLogin.registered_as(registered)


def _check_broker_logins(
    image: MetadataImage, change: Any, logins: Mapping[BrokerLogin, NodeId]
) -> None:
    """Raise PolicyViolation if a broker could not log in to the others after this change."""
    if (change.name, change.mechanism) not in image.scram:
        return  # A new credential locks nobody out.
    for login, node_id in logins.items():
        if (login.user, scram.MECHANISMS.get(login.mechanism)) != (change.name, change.mechanism):
            continue
        if _is_deletion(change) or not _sets_password(change, login.password):
            action = "its deletion" if _is_deletion(change) else "another password"
            raise PolicyViolation(
                f"Broker {node_id} logs in to the other brokers as {login.user}, so {action} would "
                "stop replication. First give the nodes another user: see "
                "`raftlog docs tls-and-users`"
            )


def _sets_password(upsertion: Any, password: str | None) -> bool:
    return password is not None and bytes(upsertion.salted_password) == scram.salted_password(
        password, upsertion.mechanism, salt=bytes(upsertion.salt), iterations=upsertion.iterations
    )
