"""Client properties: Kafka's .properties file, or the .conf file of a program with librdkafka."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from raftlog.base.text.names import nearest
from raftlog.base.text.properties import PLACEHOLDER, read_properties

from .errors import BadClientFile, ClientError, file_error

SERVERS: Final = "bootstrap.servers"
SERVERS_OF_LIBRDKAFKA: Final = "metadata.broker.list"

# The properties that decide where and as whom a client connects. If one of these names is misspelt,
# the client would use another cluster or another user.
DECISIVE: Final = (
    SERVERS,
    SERVERS_OF_LIBRDKAFKA,
    "security.protocol",
    "ssl.endpoint.identification.algorithm",
    "sasl.oauthbearer.token.endpoint.url",
    "sasl.mechanism",
    "sasl.mechanisms",
    "sasl.jaas.config",
    "sasl.username",
    "sasl.password",
    "ssl.keystore.location",
    "ssl.keystore.type",
    "ssl.keystore.password",
    "ssl.keystore.key",
    "ssl.keystore.certificate.chain",
    "ssl.truststore.location",
    "ssl.truststore.type",
    "ssl.truststore.password",
    "ssl.truststore.certificates",
    "ssl.ca.location",
    "ssl.ca.pem",
    "ssl.key.location",
    "ssl.key.pem",
    "ssl.key.password",
    "ssl.certificate.location",
    "ssl.certificate.pem",
)
# Correct names that look like misspelt ones of DECISIVE.
SIMILAR: Final = ("ssl.crl.location", "ssl.engine.location", "https.ca.location")
# The properties whose values are paths.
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

    Raises BadClientFile if the file can't be read, or if a name that decides about the connection
    is misspelt.
    """
    try:
        found = read_properties(path)
        return checked_properties(found, source=path, folder=path.absolute().parent)
    except OSError as error:
        raise BadClientFile(str(file_error(path, error))) from None
    except (ValueError, ClientError) as error:
        raise BadClientFile(str(error)) from None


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
    """Return the path of the file that a property names.

    If the file is not there, look in `folder`, where the properties are. The two files may have
    been copied there together.
    """
    if os.path.exists(named):
        return named
    places = (named, folder / named, folder / Path(named).name)
    return str(next((place for place in places if os.path.isfile(place)), named))


def check_names(source: object, found: Mapping[str, str]) -> None:
    """Raise ClientError for a name that is misspelt or malformed.

    A malformed name usually means that the file has another format, such as JSON.
    """
    for name in found:
        if name in DECISIVE or name in SIMILAR:
            continue
        if not NAME.fullmatch(name):
            raise ClientError(
                f"{source}: {name[:40]!r} is not the name of a setting; each line is name=value"
            )
        # This matches names such as Spring's `spring.kafka.bootstrap-servers`.
        is_prefixed_servers = name.lower().replace("-", ".").endswith(f".{SERVERS}")
        meant = SERVERS if is_prefixed_servers else nearest(name, DECISIVE)
        if meant is not None and meant not in found:
            raise ClientError(f"{source}: unknown setting {name!r} (did you mean {meant!r}?)")


def has_logins(properties: Mapping[str, str]) -> bool:
    """True if the cluster asks its clients for a name, a token or a certificate."""
    uses_sasl = properties.get("security.protocol", "").upper().startswith("SASL_")
    # Java's clients use the first prefix, and librdkafka the second.
    return uses_sasl or any(name.startswith(("ssl.keystore.", "ssl.key.")) for name in properties)
