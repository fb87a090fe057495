"""Keeps pysyncobj from loading its cipher, which raftlog never uses: voters talk over TLS.

pysyncobj imports the package `cryptography` wherever that is installed, at a cost of 7 MiB.
"""

from __future__ import annotations

import sys
from types import ModuleType
from typing import Final

MODULE_NAME: Final = "pysyncobj.encryptor"


def leave_out_cipher() -> None:
    """Let pysyncobj work as if `cryptography` were missing. Call this before it is imported.

    This applies to the whole process, so it is not for nodes that run in a user's program.
    """
    standin = ModuleType(MODULE_NAME)
    vars(standin).update(HAS_CRYPTO=False, getEncryptor=None)
    sys.modules.setdefault(MODULE_NAME, standin)
