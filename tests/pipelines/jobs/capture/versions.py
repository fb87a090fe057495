"""Marks for tests that use `each_version`. CI runs one version, and `--soak` the other."""

import pytest
from clusters.postgres_server import VERSIONS

ci_on_oldest = pytest.mark.soak_except(each_version=VERSIONS[0])
ci_on_newest = pytest.mark.soak_except(each_version=VERSIONS[-1])
