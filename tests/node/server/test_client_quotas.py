"""DescribeClientQuotas."""

from __future__ import annotations

from itertools import permutations

import pytest

from raftlog.node.server.apis.client_quotas import in_kafkas_order

PRODUCER = "producer_byte_rate"
CONSUMER = "consumer_byte_rate"
REQUEST = "request_percentage"
CONTROLLER = "controller_mutation_rate"


@pytest.mark.parametrize(
    "expected",
    [
        (PRODUCER, CONSUMER, CONTROLLER, REQUEST),
        (CONSUMER, REQUEST, PRODUCER),
        (CONSUMER, CONTROLLER, PRODUCER),
        (CONSUMER, PRODUCER),
        ("connection_creation_rate",),
    ],
    ids=",".join,
)
def test_the_values_of_an_entity_have_kafkas_order(expected: tuple[str, ...]) -> None:
    """Whatever the order in which they were set."""
    for given in permutations(expected):
        assert in_kafkas_order(given) == list(expected)
