"""The Kafka APIs: one family a file, and each API declared once. `../dispatch/api.py` says how.

`APIS` has the declarations of all files in this folder.

Most produce requests do not take the general path of produce.py: see produce_fast_path.py and
produce_returning_clients.py. fetch_repeated.py is such a shortcut for consumers that catch up.
"""

from __future__ import annotations

import importlib
import pkgutil
from collections.abc import Sequence
from typing import Final

from raftlog.server.dispatch.api import Api, apis_of
from raftlog.server.dispatch.router import API_VERSIONS

_FAMILIES: Final = [
    importlib.import_module(f"{__name__}.{module.name}")
    for module in pkgutil.iter_modules(__path__)
]
APIS: Final[Sequence[Api]] = (API_VERSIONS, *apis_of(_FAMILIES))
