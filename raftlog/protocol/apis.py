"""The APIs: the versions that this process can encode, and the first flexible version of each
(KIP-482).

`server/apis/` declares which of them a node serves.
Source: https://kafka.apache.org/protocol#protocol_api_keys
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from raftlog.codes import ApiKey as ApiKey
from raftlog.protocol.newer import API_NAMES, versions_of

_UNSTABLE: Final = {ApiKey.INIT_PRODUCER_ID: 6}  # Versions from here on are not final.

API_VERSIONS: Final[Mapping[int, tuple[int, int]]] = MappingProxyType(
    {
        key: (
            min(versions_of(name)),
            min(max(versions_of(name)), _UNSTABLE.get(ApiKey(key), 1 << 15) - 1),
        )
        for key, name in API_NAMES.items()
    }
)
"""The lowest and highest version of each API that this process can read and write."""

_NEVER = 1 << 15
_FLEXIBLE_FROM: dict[int, int] = {
    **{
        0: 9,
        1: 12,
        2: 6,
        3: 9,
        8: 8,
        9: 6,
        10: 3,
        11: 6,
        12: 4,
        13: 4,
        14: 4,
        15: 5,
        16: 3,
        17: _NEVER,
        18: 3,
        19: 5,
        20: 4,
    },
    **{
        21: 2,
        22: 2,
        23: 4,
        24: 3,
        25: 3,
        26: 3,
        27: 1,
        28: 3,
        29: 2,
        30: 2,
        31: 2,
        32: 4,
        33: 2,
        34: 2,
        35: 2,
        36: 2,
        37: 2,
    },
    **{38: 2, 39: 2, 40: 2, 41: 2, 42: 2, 43: 2, 44: 1, 47: _NEVER, 48: 1, 49: 1, 53: 1, 54: 1},
}


# The first flexible version of each API. APIs that are newer than KIP-482 are flexible from version
# 0 on.
FLEXIBLE_HEADER_FROM: Final[Mapping[int, int]] = {
    key: _FLEXIBLE_FROM.get(key, 0) for key in API_VERSIONS
}
NEVER_FLEXIBLE: Final = _NEVER
# Earlier versions have the field for a topic's id, but brokers refuse it.
METADATA_BY_ID_FROM: Final = 12


def api_name(api_key: int) -> str:
    """Return the API's name, or its number if it has none."""
    try:
        return "".join(part.capitalize() for part in ApiKey(api_key).name.split("_"))
    except ValueError:
        return f"api key {api_key}"
