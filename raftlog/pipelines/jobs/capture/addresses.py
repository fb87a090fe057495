"""The address that a job stores, so that `jobs remove` and `jobs verify` connect as the job did.

Any client with WRITE on the topic can change a stored address. So only known parameters are read
from it, and none of them may weaken what the reader's own environment demands.
All functions raise InvalidArgument.
"""

from __future__ import annotations

import os
from typing import Final

from psycopg.conninfo import make_conninfo
from psycopg.pq import Conninfo

from raftlog.clients.connection.errors import InvalidArgument

from .connections import address_of, parse_url

CHOICES: Final = ("target_session_attrs", "load_balance_hosts")
PATHS: Final = ("sslrootcert", "sslcrl", "sslcrldir")
GRADED: Final = ("sslmode", "gssencmode", "channel_binding")
GRADES: Final = ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
STRICTEST: Final = {"sslmode": "verify-full", "channel_binding": "require"}
# What chooses or verifies the server. The client's own password, certificate and key are left out,
# and so is all that writes a file or changes the session.
SAFEGUARDS: Final = (
    *CHOICES,
    *PATHS,
    *GRADED,
    "sslsni",
    "sslnegotiation",
    "ssl_min_protocol_version",
    "ssl_max_protocol_version",
    "require_auth",
    "requirepeer",
    "krbsrvname",
)


def safeguards_of(url: str) -> str:
    """Return the SAFEGUARDS of a URL and of the environment, valid in any directory."""
    given = parse_url(url)
    if "service" not in given:  # The file of a service overrides the environment.
        given = _from_environment() | given
    kept = {name: given[name] for name in SAFEGUARDS if given.get(name)}
    for name in PATHS:
        if kept.get(name, "system") != "system":
            kept[name] = os.path.abspath(kept[name])
    if kept.get("sslrootcert") == "system":  # libpq implies this mode, but not for a reader's file.
        kept["sslmode"] = "verify-full"
    return make_conninfo(**kept)


def address_to_store(url: str) -> str:
    return make_conninfo(address_of(url), **parse_url(safeguards_of(url)))


def url_of_stored(address: str, *, safeguards: str = "") -> str:
    """Return the parts of a stored address that are safe to connect with."""
    own = _from_environment()
    stored = parse_url(address) | parse_url(safeguards)
    if "service" in stored and ("host" in stored or "hostaddr" in stored):
        return make_conninfo(address_of(address), **_beside_service(stored))
    kept = {
        name: value
        for name, value in stored.items()
        if name in SAFEGUARDS and _may_replace(name, value, own.get(name))
    }
    return make_conninfo(address_of(address), **kept)


def _beside_service(stored: dict[str, str]) -> dict[str, str]:
    """Return the safeguards for a service whose host the stored address replaces.

    The checks in the file of the service keep its password from going to another host. So a
    stored check must not replace them with less, and leaving it out would protect less than the
    job did.
    """
    kept = {name: stored[name] for name in SAFEGUARDS if stored.get(name, "disable") != "disable"}
    for name, value in kept.items():
        if name not in CHOICES and value != STRICTEST.get(name):
            raise InvalidArgument(
                f"the stored address has a service and a host, so its {name} could weaken the "
                "checks of that service; give the address yourself, with "
                "`jobs remove --postgres URL`, or `jobs verify --file jobs.toml`"
            )
    return kept


def _may_replace(name: str, stored: str, own: str | None) -> bool:
    if own is None or name in CHOICES:
        return True
    is_graded = name in GRADED and stored in GRADES and own in GRADES
    return is_graded and GRADES.index(stored) > GRADES.index(own)


def _from_environment() -> dict[str, str]:
    """Return the parameters that variables such as PGSSLMODE have changed."""
    return {
        option.keyword.decode(): os.fsdecode(option.val)
        for option in Conninfo.get_defaults()
        if option.val and option.val != option.compiled
    }
