"""Regular expressions in the syntax of RE2, which Kafka uses.

Matching takes linear time, so they are safe to take from clients.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

try:
    import re2
except ImportError:  # It comes with the extra `all`. An installed one may also fail to load.
    re2 = None

MEMORY_BYTES_MAX: Final = 1 << 20  # RE2 refuses an expression for names that needs more.
CACHED_MAX: Final = 16 if re2 is None else 256  # The other engine may take several MiB for each.


def name_matcher(source: str) -> Callable[[str], bool]:
    """Return a function that is true for the strings that match as a whole.

    Raises ValueError with the reason.
    """
    if re2 is None:
        # Import it late: it takes 9 MiB, and most nodes never need it.
        from .portable_regex import compile_portable

        return compile_portable(source)
    options = re2.Options()
    options.max_mem = MEMORY_BYTES_MAX
    options.log_errors = False
    # Capturing groups make matching much slower.
    options.never_capture = True
    try:
        compiled = re2.compile(source, options)
    except re2.error as error:
        reason = error.args[0] if error.args else "malformed"
        raise ValueError(
            reason.decode(errors="replace") if isinstance(reason, bytes) else reason
        ) from None
    return lambda name: compiled.fullmatch(name) is not None
