"""Sets up the keys, passwords and security settings of a restored cluster.

A cluster that used TLS, logins or ACLs comes back as with `--secure`, and keeps its users and ACLs.

The archive has neither keys nor passwords. So the nodes and the administrator get new ones, and
their former credentials stop working.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from raftlog.base.config.node import super_users_of
from raftlog.base.config.security import REGISTRY_ACLS
from raftlog.clients.connection.errors import ClientError, file_error
from raftlog.clients.connection.files import replace_file
from raftlog.node.core.archive.state import ArchivedState
from raftlog.node.core.metadata.entities import EMPTY
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.replay import apply_batch
from raftlog.node.core.security.scram import MECHANISMS
from raftlog.node.server.first_users import FirstUser, user_records
from raftlog.ops.local.files.node_files import AUTHORITY_FILE, edit_properties, read_properties
from raftlog.ops.local.security.authority import Authority
from raftlog.ops.local.security.protection import (
    ADMIN,
    AUTHORITY_KEY_FILE,
    MECHANISM,
    NODE,
    PASSWORDS_FILE,
    PROGRAM,
    TOKENS,
    Protection,
)

AUTHORIZER: Final = "authorizer.class.name"
SUPER_USERS: Final = "super.users"
ALLOW_EVERYONE: Final = "allow.everyone.if.no.acl.found"
PLAINTEXT: Final = 0  # A security protocol in the registration of a broker.


def was_secured(state: ArchivedState) -> bool:
    """Return True if the lost cluster had an authorizer, or a listener with TLS or a login."""
    endpoints = (
        endpoint
        for broker in state.image.brokers.values()
        for endpoint in broker.endpoints.values()
    )
    return bool(state.head.settings.get(AUTHORIZER)) or any(
        endpoint.security_protocol != PLAINTEXT for endpoint in endpoints
    )


@dataclass(frozen=True)
class Access:
    """The protection of a restored cluster.

    `former` is a copy of the lost cluster's folder `security`, if the user has given one.
    """

    protection: Protection
    former: Path | None

    @classmethod
    def create(cls, folder: Path, *, former: Path | None) -> Access:
        """Create the folder `security`.

        With `former`, it keeps the certificate authority and the secrets that clients depend on.

        Raises ClientError.
        """
        Protection(folder)  # Creates new secrets. Those from `former` replace some of them.
        if former is not None:
            passwords = read_properties(former / PASSWORDS_FILE)
            try:
                for name in (AUTHORITY_FILE, AUTHORITY_KEY_FILE):
                    replace_file(
                        folder / name, (former / name).read_text(encoding="ascii", errors="replace")
                    )
            except OSError as error:
                raise file_error(error.filename or former, error) from None
            Authority.load(former / AUTHORITY_KEY_FILE)
            if PROGRAM not in passwords:
                raise ClientError(
                    f"{former / PASSWORDS_FILE} is missing, or lacks the user {PROGRAM}: "
                    "--security needs the whole folder"
                )
            edit_properties(
                folder / PASSWORDS_FILE,
                {name: passwords[name] for name in (PROGRAM, TOKENS) if name in passwords},
            )
        return cls(Protection(folder), former)

    def settings(self, state: ArchivedState) -> dict[str, str]:
        """Return the settings with which the users can do what they could before."""
        former = state.head.settings
        with_credentials = {number for _, number in state.image.scram}
        used = {name for name, number in MECHANISMS.items() if number in with_credentials}
        used.add(MECHANISM)
        supers = dict.fromkeys(
            (f"User:{NODE}", f"User:{ADMIN}", *super_users_of(former.get(SUPER_USERS, "")))
        )
        settings = {
            "sasl.enabled.mechanisms": ",".join(sorted(used)),
            SUPER_USERS: ";".join(supers),
        }
        if former.get(AUTHORIZER):
            return settings | {
                name: former[name] for name in (ALLOW_EVERYONE, REGISTRY_ACLS) if name in former
            }
        if was_secured(state):
            # The former cluster had no authorizer, so it had no ACLs that allow anything.
            return settings | {ALLOW_EVERYONE: "true"}
        return settings | {REGISTRY_ACLS: "true"}

    def image(self, state: ArchivedState) -> MetadataImage:
        """Return the archived metadata with the new credentials.

        If the former cluster had deleted the user `app`, it is not created again.
        """
        image = state.image
        is_new = not was_secured(state)
        has_program = any(user == PROGRAM for user, _ in image.scram)
        renewed = [NODE, ADMIN]
        if is_new or (has_program and self.former is None):
            renewed.append(PROGRAM)

        users = [
            FirstUser(
                name,
                self.protection.passwords[name],
                MECHANISM,
                is_program=is_new and name == PROGRAM,
            )
            for name in renewed
        ]
        scram = {
            (user, mechanism): credential
            for (user, mechanism), credential in image.scram.items()
            if user not in renewed
        }
        image = replace(image, scram=scram, tokens=EMPTY if self.former is None else image.tokens)
        records = user_records(users)
        return apply_batch(image, records, offset=image.offset + len(records), epoch=image.epoch)[0]

    def notice(self, folder: Path) -> str:
        closed = "the cluster accepts only TLS with a login"
        if self.former is not None:
            return (
                f"{closed}. Clients keep their certificate and passwords, "
                f"but {ADMIN} has a new password, in {folder}"
            )
        changed = (
            f"{ADMIN} and {PROGRAM} have new passwords there, other users keep theirs, "
            "and delegation tokens have ended"
        )
        return f"{closed}. All clients need the new {AUTHORITY_FILE} in {folder}; {changed}"


def without_access(settings: Mapping[str, str]) -> dict[str, str]:
    """Return archived settings without those that `Access.settings` decides."""
    return {
        name: value
        for name, value in settings.items()
        if name not in (AUTHORIZER, SUPER_USERS, ALLOW_EVERYONE, REGISTRY_ACLS)
    }
