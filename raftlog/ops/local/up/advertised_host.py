"""Keeps the advertised host of a cluster current if its nodes listen on all addresses.

The nodes also reach each other at that host, so they can't start with one that the machine has
lost. A detected address follows the machine. One that the user has given stays.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from raftlog.ops.local.files.node_files import (
    ALL_ADDRESSES,
    CERTIFICATE_FILE,
    edit_properties,
    listeners_of,
    read_properties,
    why_unreadable,
)

from .last_start import LastStart
from .up_options import HOST, UpOptions, is_own_address, own_address

ADVERTISED: Final = "advertised.listeners"


def advertised_host(config: Path) -> str | None:
    """Return the advertised host of a node that listens on all addresses. Raises ClientError."""
    if why_unreadable(config) or ADVERTISED not in read_properties(config):
        return None
    if listeners_of(config)[0].host not in ALL_ADDRESSES:
        return None
    return listeners_of(config, ADVERTISED)[0].host


def follow_address(
    options: UpOptions,
    configs: Sequence[Path],
    former: LastStart | None,
    *,
    warn: Callable[[str], object],
) -> str:
    """Write the host of `--advertise`, or the machine's new address, into the files of the nodes.

    Returns the `detected_host` of this start. `configs` is empty for a new cluster.
    Raises ClientError.
    """
    if not configs:
        is_detected = options.advertise is None and options.host in ALL_ADDRESSES
        return options.place.advertised if is_detected else ""
    hosts = {path: host for path in configs if (host := advertised_host(path))}
    if not hosts:
        return ""
    if options.advertise is not None:
        _advertise(hosts, options.advertise, warn)
        return ""

    old = None if former is None else former.detected_host
    if old is None:
        old = _guess_detected(options, next(iter(hosts.values())))
    if not old:
        return ""
    # An address stays as long as the machine has it, because clients know it. Names and loopback
    # were only substitutes while the machine had no network.
    new = old if _is_address(old) and old != HOST and is_own_address(old) else own_address()
    stale = {path: host for path, host in hosts.items() if host == old != new}
    _advertise(stale, new, warn)
    if stale:
        warn(
            f"this machine's address has changed, so the nodes now advertise {new} instead of "
            f"{old}. Give clients the new address, or choose one that stays with --advertise"
        )
    # The user may have written another host into the files.
    return new if stale or new in hosts.values() else ""


def _guess_detected(options: UpOptions, host: str) -> str:
    """Return the host if an earlier release has probably detected it, and else ""."""
    asks_for_detection = options.host in ALL_ADDRESSES
    return host if (asks_for_detection and _is_address(host)) or host == own_address() else ""


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _advertise(hosts: Mapping[Path, str], new: str, warn: Callable[[str], object]) -> None:
    """Replace the host of each of these nodes. Raises ClientError."""
    for config, old in hosts.items():
        if old == new:
            continue
        # The certificate comes first, so that the next start repeats both after an interruption.
        keystore = read_properties(config).get("ssl.keystore.location")
        if keystore == str(config.with_name(CERTIFICATE_FILE)):
            from raftlog.ops.local.security.certificates import issue_node_certificate

            issue_node_certificate(config, hosts=[new], warn=warn)
        listeners = (
            each._replace(host=new) if each.host == old else each
            for each in listeners_of(config, ADVERTISED)
        )
        edit_properties(config, {ADVERTISED: ",".join(map(str, listeners))})
