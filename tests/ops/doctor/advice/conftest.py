from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import ExitStack

import pytest

from tests.pipelines.jobs.capture.fixtures import database, server, template_of, version

from .stage import Stage

__all__ = ["database", "server", "template_of", "version"]


@pytest.fixture
def stage(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, built_in_defaults: None
) -> Iterator[Stage]:
    with ExitStack() as exits:
        yield Stage(getattr(request.function, "codes", ()), monkeypatch, exits)


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    result = yield
    if codes := getattr(pyfuncitem.function, "codes", None):
        assert pyfuncitem.funcargs["stage"].followed == set(codes), "the row has followed no advice"
    return result
