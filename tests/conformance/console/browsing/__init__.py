"""Tests in a browser, one module for each kind of rule.

test_console_browser.py runs them all, so that they share one browser and one cluster.
"""

import pytest

KINDS = (
    "buttons",
    "complete",
    "failover",
    "inputs",
    "old_state",
    "rights",
    "sessions",
    "unchanged",
)
pytest.register_assert_rewrite(*(f"{__name__}.{kind}" for kind in KINDS))
