"""Client properties: Kafka's .properties file, or the .conf file of a program with librdkafka."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from raftlog.text.names import nearest
from raftlog.text.properties import PLACEHOLDER, read_properties

from .errors import ClientError, file_error

SERVERS: Final = "bootstrap.servers"
SERVERS_OF_LIBRDKAFKA: Final = "metadata.broker.list"

# What decides where or as whom a client connects. If such a name is misspelt, the client would use
# another cluster or another user.
DECISIVE: Final = (
    *(
        SERVERS,
        SERVERS_OF_LIBRDKAFKA,
        "security.protocol",
        "ssl.endpoint.identification.algorithm",
        "sasl.oauthbearer.token.endpoint.url",
    ),
    *(
        f"sasl.{name}"
        for name in ("mechanism", "mechanisms", "jaas.config", "username", "password")
    ),
    *(
        f"ssl.keystore.{name}"
        for name in ("location", "type", "password", "key", "certificate.chain")
    ),
    *(f"ssl.truststore.{name}" for name in ("location", "type", "password", "certificates")),
    *(
        "ssl.ca.location",
        "ssl.ca.pem",
        "ssl.key.location",
        "ssl.key.pem",
        "ssl.key.password",
        "ssl.certificate.location",
        "ssl.certificate.pem",
    ),
)
# Correct names that look like misspelt ones of DECISIVE.
SIMILAR: Final = ("ssl.crl.location", "ssl.engine.location", "https.ca.location")
FILES: Final = (
    "ssl.truststore.location",
    "ssl.keystore.location",
    "ssl.ca.location",
    "ssl.key.location",
    "ssl.certificate.location",
)
NAME: Final = re.compile(r"[\w.$-]+")


def read_client_properties(path: Path) -> dict[str, str]:
    """Return the values by name.

    Raises ClientError if the file can't be read, or if a name that decides about the connection is
    misspelt.
    """
    try:
        found = read_properties(path)
    except OSError as error:
        raise file_error(path, error) from None
    except ValueError as error:
        raise ClientError(str(error)) from None
    return checked_properties(found, source=path, folder=path.absolute().parent)


def checked_properties(
    given: Mapping[str, str], *, source: object, folder: Path | None = None
) -> dict[str, str]:
    """Return the properties if no decisive one is misspelt.

    Errors name their `source`. Files are also looked for in `folder`. Raises ClientError.
    """
    found = dict(given)
    check_names(source, found)
    for name in found.keys() & set(DECISIVE):
        placeholder = PLACEHOLDER.search(found[name])
        if placeholder is not None:
            raise ClientError(
                f"{source}: {name} has {placeholder[0]}, "
                "which Kafka's clients do not replace without a config provider; write the value"
            )
    if folder is not None:
        found |= {name: _find_file(found[name], folder) for name in found.keys() & set(FILES)}
    if SERVERS_OF_LIBRDKAFKA in found:
        found.setdefault(SERVERS, found[SERVERS_OF_LIBRDKAFKA])
    return found


def _find_file(named: str, folder: Path) -> str:
    """The file that a setting names.

    If it is not there, the one in the folder of the settings: they may have been copied together.
    """
    places = (named, folder / named, folder / Path(named).name)
    return (
        named
        if os.path.exists(named)
        else str(next((place for place in places if os.path.isfile(place)), named))
    )


def check_names(source: object, found: Mapping[str, str]) -> None:
    """Raise ClientError for a misspelt name, and for what is no name: the file has another format
    then, such as JSON.
    """
    for name in found:
        if name in DECISIVE or name in SIMILAR:
            continue
        if not NAME.fullmatch(name):
            raise ClientError(
                f"{source}: {name[:40]!r} is not the name of a setting; each line is name=value"
            )
        # Such as Spring's names.
        meant = (
            SERVERS
            if name.lower().replace("-", ".").endswith(f".{SERVERS}")
            else nearest(name, DECISIVE)
        )
        if meant is not None and meant not in found:
            raise ClientError(f"{source}: unknown setting {name!r} (did you mean {meant!r}?)")
