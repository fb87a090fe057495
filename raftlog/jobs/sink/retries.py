"""Decides for how long a sink retries after errors."""

from __future__ import annotations

import time
from typing import Final

from raftlog.client.errors import ClientError, NotFound
from raftlog.jobs.runtime.work import PossibleLoss

from .source.truncations import UnknownEpoch

# A broker with stale metadata may lack the topic or its newest records. The sink retries for this
# long before it gives up. With `until_end`, the same limit applies to outages.
RETRY_S_MAX: Final = 30.0


class PossiblyStale(ClientError):
    """An error that a broker with stale metadata may have caused, so the sink retries."""


class PossiblyTruncated(PossiblyStale, PossibleLoss):
    """A partition ends before the table. That is a loss unless the broker is stale."""


class OtherTableBehind(ClientError):
    """An error that ends when another copy has caught up, so the sink retries."""


class Failures:
    """The errors since the last successful step. They decide when the sink stops retrying."""

    def __init__(self, *, waits_for_outages: bool) -> None:
        self._waits_for_outages = waits_for_outages
        self._since_s: float | None = None
        # The start of the current series of errors that stale metadata could explain.
        self._stale_since_s: float | None = None

    @property
    def is_empty(self) -> bool:
        return self._since_s is None

    def clear(self) -> None:
        self._since_s = self._stale_since_s = None

    def may_retry(self, error: Exception) -> bool:
        """Record an error. Return False if the errors have lasted too long."""
        now_s = time.monotonic()
        if self._since_s is None:
            self._since_s = now_s
        if isinstance(error, PossiblyStale | NotFound | UnknownEpoch):
            if self._stale_since_s is None:
                self._stale_since_s = now_s
            return now_s - self._stale_since_s <= RETRY_S_MAX
        self._stale_since_s = None
        return self._waits_for_outages or now_s - self._since_s <= RETRY_S_MAX
