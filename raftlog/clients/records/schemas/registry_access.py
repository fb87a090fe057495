"""Finds the schema registry of a session, and the login for it.

The registry's packages are imported only when one is opened.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftlog.base.extras import needed_for
from raftlog.clients.connection.errors import InvalidArgument, NotAuthorized
from raftlog.clients.connection.session import Session
from raftlog.clients.registry.embedded import start_registry

if TYPE_CHECKING:
    from .registry import SchemaRegistry

FROM_PROPERTIES: Final = "config"
LOCAL: Final = "local"
NO_REGISTRY: Final = "none"
PREFIX: Final = "schema.registry."
USER_INFO: Final = "basic.auth.user.info"
NAMES: Final = {  # Java's names, and confluent-kafka's names for the same settings.
    "ssl.truststore.location": "ssl.ca.location",
    "ssl.keystore.location": "ssl.certificate.location",
}
# Java's settings that are dropped, because their values can only be USER_INFO and PEM.
IMPLIED: Final = ("basic.auth.credentials.source", "ssl.truststore.type", "ssl.keystore.type")


class HiddenRegistry(NotAuthorized):
    """No registry was named, and the user may not read the schemas in the cluster.

    So it is not known whether there are any.
    """


def open_registry(
    session: Session, url: str, *, start: Callable[[Session], str] = start_registry
) -> SchemaRegistry:
    """Connect with the login and the certificates of the client properties.

    Raises ClientError, RaftlogError.

    `url` may also be FROM_PROPERTIES, or LOCAL for the schemas in the cluster itself. For these,
    `start` returns the URL of a registry.
    """
    with needed_for("a schema registry", extra="registry"):
        from .registry import SchemaRegistry
    given = {
        name.removeprefix(PREFIX): value
        for name, value in session.properties.items()
        if name.startswith((PREFIX, "basic.", "bearer."))
    }
    settings = {
        NAMES.get(name, name): value for name, value in given.items() if name not in IMPLIED
    }

    if USER_INFO in settings and settings[USER_INFO] == _configured_login(session):
        # The registry has the same users as the cluster. So use the session's login, which in the
        # console is that of the user who is signed in.
        settings |= _login_of(session)
    if url == LOCAL:
        settings |= {"url": start(session)} | _login_of(session)
    elif url != FROM_PROPERTIES:
        settings["url"] = url if "://" in url else f"http://{url}"
    if "url" not in settings:
        raise InvalidArgument(
            f"the registry `{FROM_PROPERTIES}` needs {PREFIX}url in the client properties"
        )
    return SchemaRegistry(settings, timeout_s=session.timeout_s)


def _configured_login(session: Session) -> str | None:
    """Return `user:password` of the client properties, which the session may have replaced."""
    return _login_of(Session(session.bootstrap_servers, config=session.config)).get(USER_INFO)


def _login_of(session: Session) -> dict[str, str]:
    login = {} if session.login is None else session.login.librdkafka()
    if "sasl.username" not in login:
        return {}
    return {USER_INFO: f"{login['sasl.username']}:{login['sasl.password']}"}
