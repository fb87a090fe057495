"""A sink warns if the field of a column stops arriving."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftlog import Admin, Record
from raftlog.testing import Cluster
from tests.pipelines.jobs.sink.sink_runs import follow
from tests.pipelines.tables.lakes import Lake


def records(field: str, count: int) -> list[Record]:
    return [Record({field: n}, key=f"{field}{n}", partition=0) for n in range(count)]


@pytest.mark.parametrize("lake", ["delta"], indirect=True)
@pytest.mark.parametrize("upserts", [False, True])
def test_a_start_warns_for_some_days_or_until_the_field_returns(
    cluster: Cluster, admin: Admin, lake: Lake, topic_with: Callable[..., str], upserts: bool
) -> None:
    topic = topic_with(*records("amount", 20), *records("eur", 20))

    def warnings() -> list[str]:
        said = follow(cluster, topic, lake, upserts=upserts)
        return [each for each in said if "has stopped arriving" in each]

    (warning,) = warnings()
    assert warning.endswith(f"{topic}-0 at offset 20; new in these records: eur")
    assert warnings() == [warning]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftlog.pipelines.jobs.sink.sink.FIELD_WARNING_S", 0)
        assert not warnings()
    admin.produce(topic, records("amount", 1))
    assert not warnings()
