"""Decides which record of a key is its latest. Views, `sql` and `read` share this rule.

Within a partition, the last record counts, as in compaction. A key is *split* if it has records in
several partitions, as after partitions were added. Then the latest timestamp counts.

The functions take *versions*: a table with a row for each record, in the order of each partition.
It has the columns of VERSIONS, and may have more.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from raftlog.clients.records.librdkafka_producer.partitioners import SPLIT_KEY_ADVICE

from .columns import PARTITION

VERSIONS: Final = pa.schema(
    {
        "key": pa.large_binary(),
        "partition": pa.int32(),
        "timestamp_ms": pa.int64(),
        "is_row": pa.bool_(),  # False for a delete.
    }
)
# Among equal times, a row wins over a delete, and each reader chooses the same row.
RANK: Final = ("timestamp_ms", "is_row", "partition")


class Latest(NamedTuple):
    """The last rows of keys in their partitions, divided by the rule for split keys."""

    current: pa.Table
    outdated: pa.Table  # Their keys have a later record in another partition.

    @property
    def all_rows(self) -> pa.Table:
        return pa.concat_tables([self.current, self.outdated])


def last_in_partitions(versions: pa.Table) -> pa.Table:
    """Return the last version of each key in each partition."""
    return versions.filter(_is_greatest(versions, among=["partition"]))


def latest_of(versions: pa.Table) -> Latest:
    """Return the rows that these versions leave."""
    last = last_in_partitions(versions)
    is_row = last["is_row"].to_numpy()
    is_newest = _is_greatest(last, by=RANK)
    return Latest(last.filter(is_row & is_newest), last.filter(is_row & ~is_newest))


def split_warning(topic: str, *, is_merged: bool = True) -> str:
    """Return the warning for a topic with outdated rows. It has no key, so a job may report it."""
    if not is_merged:
        return f"{topic}: a key is in more than one partition, and has a row for each"
    return (
        f"{topic}: a key is in more than one partition, so its record with the latest timestamp "
        f"counts, unless the query names {PARTITION}. If it is deleted in only one, its old row "
        f"returns after compaction. {SPLIT_KEY_ADVICE}"
    )


def _is_greatest(
    versions: pa.Table, *, among: Sequence[str] = (), by: Sequence[str] = ()
) -> np.ndarray:
    """Mark one version for each key and each value of the columns `among`.

    It is the greatest one `by` these columns, and the last one among equals.
    """
    keys = versions["key"].combine_chunks().dictionary_encode()
    is_greatest = np.ones(len(versions), bool)
    if len(keys.dictionary) == len(versions):
        return is_greatest
    groups = [keys.indices.to_numpy(), *(versions[name].to_numpy() for name in among)]
    ranks = [versions[name].to_numpy() for name in reversed(by)]
    order = np.lexsort([*ranks, *groups])  # It is stable, and its last column counts most.
    ends_group = [np.diff(each[order]) != 0 for each in groups]
    is_greatest[order[:-1]] = np.any(ends_group, axis=0)
    return is_greatest
