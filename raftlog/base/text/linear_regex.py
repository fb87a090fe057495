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


def name_matcher(source: str, *, is_whole: bool = True) -> Callable[[str], bool]:
    """Return a function that is true for the strings that match, by default as a whole.

    Raises ValueError with the reason.
    """
    if re2 is None:
        # Import it late: it takes 9 MiB, and most nodes never need it.
        from .portable_regex import compile_portable

        return compile_portable(source, is_whole=is_whole)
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
    find = compiled.fullmatch if is_whole else compiled.search
    return lambda name: find(name) is not None


def bytes_searcher(source: bytes) -> Callable[[bytes], bool]:
    """Return a function that is true for the bytes that contain a match. Raises ValueError."""
    if re2 is None:
        from .portable_regex import compile_portable

        is_in = compile_portable(source.decode("latin-1"), is_whole=False)
        return lambda data: is_in(data.decode("latin-1"))
    options = re2.Options()
    options.encoding = re2.Options.Encoding.LATIN1
    options.log_errors = False
    options.never_capture = True
    try:
        compiled = re2.compile(source, options)
    except re2.error as error:
        raise ValueError(str(error)) from None
    return lambda data: compiled.search(data) is not None
