"""`Admin`'s methods for the users that log in with a password, by SCRAM."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from raftlog.base.codes import ApiKey, Code
from raftlog.base.protocol.acls import Operation
from raftlog.base.text.jaas import user_in
from raftlog.base.text.resemblance import resembled
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import (
    ClientError,
    InvalidArgument,
    NotFound,
    Refused,
    Unreachable,
)
from raftlog.clients.connection.unknown_outcomes import is_outcome_unknown
from raftlog.clients.connection.wire import check

from .acl_checks import NAMED_MAX
from .arguments import is_sendable, one_name, whole_number
from .connected import Connected, connect
from .grants import Grant, grants_of, remove_grants
from .queries.configs import BROKER, Resource, config_values

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields

# The number in the protocol, and the hash function.
MECHANISMS: Final = {"SCRAM-SHA-256": (1, "sha256"), "SCRAM-SHA-512": (2, "sha512")}
MECHANISM_DEFAULT: Final = "SCRAM-SHA-512"
ENABLED: Final = "sasl.enabled.mechanisms"
ITERATIONS_DEFAULT: Final = 4096
# Far more than a cluster accepts. The password is hashed here first, which would take hours for
# 2**31.
ITERATIONS_MAX: Final = 1_000_000


@dataclass(frozen=True, kw_only=True)
class Credential:
    """A stored password: its SCRAM mechanism, and how often it was hashed."""

    mechanism: str
    iterations: int


@dataclass(frozen=True, kw_only=True)
class User:
    """A user, with one credential for each mechanism with which it can log in."""

    name: str
    credentials: tuple[Credential, ...]


class UserAdmin(Connected):
    """Shows and changes the users that log in with SCRAM."""

    def list_users(self) -> list[User]:
        """Return the users that have a password, sorted by name."""
        return sorted(map(_user_of, _describe(self._brokers, None)), key=lambda user: user.name)

    def describe_user(self, user: str) -> User:
        """Return one user.

        Args:
            user: The name of the user.

        Raises:
            NotFound: The user has no password.
        """
        (found,) = _describe(self._brokers, [{"name": one_name(user, "user")}])
        if found.error_code == Code.RESOURCE_NOT_FOUND:
            raise NotFound(Code.RESOURCE_NOT_FOUND, f"there is no user {user!r} with a password")
        check(found.error_code, found.error_message)
        return _user_of(found)

    def set_password(
        self,
        user: str,
        *,
        password: str,
        mechanism: str = MECHANISM_DEFAULT,
        iterations: int = ITERATIONS_DEFAULT,
        force: bool = False,
    ) -> None:
        """Create a user, or change its password for one mechanism.

        Programs that still have the old password fail at their next connection. A password for the
        other mechanism stays valid.

        Args:
            user: The name of the user.
            password: The new password. Only a salted hash of it is sent.
            mechanism: `"SCRAM-SHA-256"` or `"SCRAM-SHA-512"`.
            iterations: How often the password is hashed. More make a stolen hash harder to use.
            force: Accept a mechanism that no listener offers yet.

        Raises:
            InvalidArgument: The password is empty, or the mechanism is unknown. Also if the
                listeners offer only other mechanisms, so that the user could not log in.
            Refused: The cluster rejects the user's name or the number of iterations, or the nodes
                log in to each other as this user with another password.
        """
        if one_name(mechanism, "mechanism") not in MECHANISMS:
            raise InvalidArgument(f"mechanism {mechanism!r} is not one of {', '.join(MECHANISMS)}")
        if not isinstance(password, str) or not password:  # The message must not show the value.
            raise InvalidArgument(
                "the password is empty" if password == "" else "the password must be a string"
            )
        if not is_sendable(password):
            raise InvalidArgument("the password is not valid Unicode, or is too long")
        if whole_number(iterations, "iterations", minimum=1) > ITERATIONS_MAX:
            raise InvalidArgument(
                f"{iterations} iterations are too many; Kafka accepts 4096 to 16384"
            )
        name = one_name(user, "user")
        if not force:
            check_offered(
                self._brokers, mechanism, choice="mechanism={!r}", consent="pass force=True"
            )

        number, algorithm = MECHANISMS[mechanism]
        salt = secrets.token_bytes()
        salted = hashlib.pbkdf2_hmac(algorithm, password.encode(), salt, iterations)
        upsertion = {
            "name": name,
            "mechanism": number,
            "iterations": iterations,
            "salt": salt,
            "salted_password": salted,
        }
        _alter(self._brokers, {"deletions": [], "upsertions": [upsertion]})

    def delete_user(self, user: str, *, keep_acls: bool = False) -> None:
        """Delete a user: all its passwords, and the ACLs that allow it something.

        Its SCRAM connections and its delegation tokens end at once, except on Apache Kafka. Its
        denials and quotas stay. No resource opens under `allow.everyone.if.no.acl.found`: a denial
        for the principal `Deleted:USER`, which is nobody, takes the place of each removed ACL.

        Args:
            user: The name of the user.
            keep_acls: Keep all its ACLs, as for a user that now logs in with a certificate. A later
                user of the same name gets them.

        Raises:
            NotFound: The user has no password.
            Refused: The nodes log in to each other as this user.
            InvalidArgument: The ACLs can't be removed, because the nodes or this login need them.
        """
        mechanisms = [each.mechanism for each in self.describe_user(user).credentials]
        grants = [] if keep_acls else grants_of(self._brokers, user)
        _check_removable(self._brokers, user, grants)
        if len(mechanisms) > 1:
            # The cluster may refuse the nodes' mechanism. Nothing must be deleted before that.
            of_nodes = _mechanism_of_nodes(self._brokers)
            mechanisms.sort(key=lambda mechanism: mechanism != of_nodes)

        # The passwords come first, so that a refusal leaves the ACLs as they are.
        try:
            for mechanism in mechanisms:  # Kafka allows one change for each user in a request.
                number, _ = MECHANISMS[mechanism]
                deletion = {"name": user, "mechanism": number}
                _alter(self._brokers, {"deletions": [deletion], "upsertions": []})
        except ClientError as error:
            is_refused = isinstance(error, Refused) and not is_outcome_unknown(error)
            if is_refused or not grants:
                raise
            raise _unfinished(user, error) from error
        try:
            remove_grants(self._brokers, user, grants)
        except ClientError as error:
            raise _unfinished(user, error) from error


def check_offered(brokers: Brokers, mechanism: str, *, choice: str, consent: str = "") -> None:
    """Raise InvalidArgument if nobody could log in with a mechanism.

    The advice uses the words of the caller's interface: `choice` is the format that selects a
    mechanism, and `consent` is the way to override the refusal, if there is one.
    """
    check_among(offered_mechanisms(brokers), mechanism, choice=choice, consent=consent)


def check_among(
    offered: Collection[str], mechanism: str, *, choice: str, consent: str = ""
) -> None:
    """Do what `check_offered` does, with the result of `offered_mechanisms`."""
    if offered and mechanism not in offered:
        usable = [f"use {choice.format(each)}, or " for each in MECHANISMS if each in offered]
        override = f". To store the password before you do that, {consent}" if consent else ""
        raise InvalidArgument(
            f"nobody could log in with {mechanism}, because the listeners offer only "
            f"{', '.join(sorted(offered))}; {''.join(usable)}add it to {ENABLED}{override}"
        )


def password_change_warning(brokers: Brokers, user: str, mechanism: str) -> str | None:
    """Return what a new password does to running programs, or None if it replaces none."""
    try:
        credentials = connect(UserAdmin, brokers).describe_user(user).credentials
    except Refused:  # There is no such user, or the change itself will be refused, too.
        return None
    if all(each.mechanism != mechanism for each in credentials):
        return None
    return (
        f"user {user} exists. Programs that still have its old password will fail at their next "
        "connection, often within seconds. `raftlog docs rotate-a-password` shows how to "
        "change a password without an outage"
    )


def known_users(brokers: Brokers) -> list[str]:
    """Return the users with a password, or none if the cluster does not tell them to this user."""
    try:
        return [each.user for each in _describe(brokers, None)]
    except Unreachable:
        raise
    except ClientError:
        return []


def doubtful_user(name: str, users: Sequence[str]) -> str | None:
    """Return a warning if a name is none of the `known_users`, but is close to one.

    It may still be right, because a user can also log in with PLAIN, a certificate or OAuth.
    """
    if name in users or not (similar := resembled(name, users)):
        return None
    return (
        f"no user {name!r} has a password here, but it is close to {', '.join(similar[:NAMED_MAX])}"
    )


def offered_mechanisms(brokers: Brokers) -> set[str]:
    """Return the mechanisms of all SASL listeners of the brokers.

    The result is empty if there is no such listener, or if this user can't read their settings.
    Raises ClientError if the cluster can't be reached.
    """
    offered: set[str] = set()
    for node_id in brokers.retry(brokers.node_ids):
        try:
            settings = config_values(brokers, Resource(BROKER, str(node_id)))
        except ClientError:
            return set()
        pairs = _items(settings.get("listener.security.protocol.map", "").lower())
        protocols = {name: protocol for name, _, protocol in (p.partition(":") for p in pairs)}
        for listener in _items(settings.get("listeners", "").lower()):
            name = listener.partition(":")[0]
            if "sasl" not in protocols.get(name, name):
                continue
            text = settings.get(f"listener.name.{name}.{ENABLED}", settings.get(ENABLED))
            if not text:  # The broker hides the value.
                return set()
            offered.update(_items(text.upper()))
    return offered


def _items(text: str) -> list[str]:
    return [item.strip() for item in text.split(",")]


def _check_removable(brokers: Brokers, user: str, grants: Sequence[Grant]) -> None:
    """Raise InvalidArgument if the nodes or the caller need the ACLs of this user."""
    keep = "delete only its passwords with --keep-acls (in Python, keep_acls=True)"
    # Nodes may have this name by PLAIN, a certificate or OAuth, which the controller can't tell.
    if any(grant.operation == Operation.CLUSTER_ACTION for grant in grants):
        raise InvalidArgument(
            f"user {user} has the right cluster-action, so nodes may need its ACLs; "
            f"remove that right first, or {keep}"
        )
    if grants and user_in(brokers.session.properties) == user:
        raise InvalidArgument(
            f"user {user} can't remove its own ACLs once it is deleted; "
            f"log in as another administrator, or {keep}"
        )


def _mechanism_of_nodes(brokers: Brokers) -> str | None:
    """Return the mechanism with which brokers log in to each other, or None if it is unknown."""
    name = "sasl.mechanism.inter.broker.protocol"
    with suppress(ClientError):
        for node_id in brokers.node_ids():
            return config_values(brokers, Resource(BROKER, str(node_id)), [name]).get(name)
    return None


def _unfinished(user: str, error: ClientError) -> ClientError:
    return ClientError(
        f"user {user} may still have its ACLs: {error}. To finish, give it a password with "
        "`raftlog users set`, and delete it again"
    )


def _describe(brokers: Brokers, users: list[dict[str, str]] | None) -> list[Fields]:
    answer = brokers.retry(
        lambda: brokers.ask(ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS, {"users": users})
    )
    check(answer.error_code, answer.error_message)
    return list(answer.results)


def _alter(brokers: Brokers, changes: Mapping[str, Any]) -> None:
    answer = brokers.ask_controller(
        ApiKey.ALTER_USER_SCRAM_CREDENTIALS,
        changes,
        repeatable=not changes["deletions"],
        at_bootstrap=True,
    )
    for result in answer.results:
        check(result.error_code, result.error_message)


def _user_of(found: Fields) -> User:
    names = {number: name for name, (number, _) in MECHANISMS.items()}
    credentials = (
        Credential(
            mechanism=names.get(each.mechanism, str(each.mechanism)), iterations=each.iterations
        )
        for each in found.credential_infos
    )
    return User(name=found.user, credentials=tuple(credentials))
