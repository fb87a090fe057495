"""A committed offset never applies to another topic of the same name."""

import pytest

from tests.seeds import seeds
from tests.simulation.cluster.mutants import MUTANTS, hunt
from tests.simulation.cluster.recreation_runs import CHECKER, RecreationRun

pytestmark = pytest.mark.usefixtures("quiet")


@pytest.mark.parametrize("seed", seeds(1, 21, short=1, long=2))
def test_topics_are_deleted_while_the_coordinator_is_away(seed: int) -> None:
    assert not RecreationRun.of_seed(seed).problems


def test_the_planted_bug_is_caught() -> None:
    caught = hunt(MUTANTS["offset-ignores-topic-id"], seeds_max=10)
    assert caught is not None
    assert CHECKER in caught.checkers
