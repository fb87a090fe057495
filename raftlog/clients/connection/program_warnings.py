"""Warns the program that has called `Admin`."""

from __future__ import annotations

import logging
import warnings

logger = logging.getLogger(__name__)


def warn_program(text: str) -> None:
    """Issue a RuntimeWarning, or log the text if the program turns warnings into errors."""
    try:
        warnings.warn(text, RuntimeWarning, stacklevel=2)
    except RuntimeWarning:
        # An error would end a valid call halfway, such as a test's write with fixed timestamps.
        logger.warning("%s", text)
