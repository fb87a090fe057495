"""Tests in a browser, one module for each kind of rule.

test_console_browser.py runs them all, so that they share one browser and one cluster.
"""

import pytest

pytest.register_assert_rewrite(__name__)
