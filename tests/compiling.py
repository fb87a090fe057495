"""For the tests that `scripts/compiled` runs on the compiled modules."""

from __future__ import annotations

import pytest

from raftlog.base import compiled

needs_source = pytest.mark.skipif(
    compiled.is_used(),
    reason="compiled code does not see replaced constants and methods, and refuses mocks",
)
