"""PURE. The text of a file with which a program logs in. The file's ending chooses the form."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.text.jaas import quoted
from raftlog.base.text.properties import format_properties, in_ascii, is_conf
from raftlog.clients.connection.errors import InvalidArgument

JAAS: Final = (
    "org.apache.kafka.common.security.scram.ScramLoginModule required username={user} "
    "password={password}{options};"
)


class FileLogin(NamedTuple):
    """A login with SCRAM. The id of a token is its `user`."""

    user: str
    password: str
    mechanism: str
    is_token: bool = False


def is_for_librdkafka(path: Path) -> bool:
    return is_conf(path, "")


def client_file_text(path: Path, connection: Mapping[str, str], login: FileLogin) -> str:
    """Return librdkafka's settings for a .conf file, and Java's for any other.

    Raises InvalidArgument if the form can't hold the user's name.
    """
    settings = {**connection, "sasl.mechanism": login.mechanism}
    if is_for_librdkafka(path):
        if login.user != login.user.strip() or not login.user.isprintable():
            raise InvalidArgument(
                f"a .conf file can't hold the user {login.user!r}; name a .properties file"
            )
        return conf_text(settings | {"sasl.username": login.user, "sasl.password": login.password})
    settings["sasl.jaas.config"] = JAAS.format(
        user=quoted(login.user),
        password=quoted(login.password),
        options=' tokenauth="true"' if login.is_token else "",
    )
    return in_ascii(format_properties(settings))  # Java reads such a file as Latin-1.


def conf_text(pairs: Mapping[str, str]) -> str:
    return "".join(f"{name}={value}\n" for name, value in pairs.items())
