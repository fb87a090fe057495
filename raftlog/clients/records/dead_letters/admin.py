"""`Admin`'s methods for dead letters."""

from __future__ import annotations

from dataclasses import dataclass

from raftlog.clients.admin.connected import Connected


@dataclass(frozen=True, kw_only=True)
class Retried:
    """The result of `retry_dead_letters`.

    `count` jobs were sent to the retry topics in `topics`. `lost` counts the letters that have no
    copy of their job, and whose original was deleted. The retry closes these letters too.
    """

    count: int
    topics: tuple[str, ...]
    lost: int


class DeadLetterAdmin(Connected):
    """Retries and dismisses the jobs that groups have given up."""

    def retry_dead_letters(self, group: str, *, force: bool = False) -> Retried:
        """Give a group the jobs of its open dead letters again. No other group gets them.

        A letter is open until it is retried or dismissed. Its job goes to the topic
        `retry.GROUP.TOPIC`, which this call creates and `raftlog.work` reads. Each letter is
        retried once, even if the call is interrupted and repeated, or runs twice at the same time.

        If later records follow the letters, ordered workers would get the jobs out of order. The
        call is then refused, and the error has the steps that keep the order.

        Args:
            group: The id of the group.
            force: Retry even if ordered workers get the jobs out of order.

        Raises:
            NotFound: The group has no dead-letter topic.
            ClientError: The running workers would not get the jobs, or another retry is running.
                Also if the retry would break the order, and `force` is False.
        """
        from .letters import open_letters  # It loads the protocol, which is slow.
        from .overtaking import refuse_overtaken
        from .retrying import Retry

        letters = open_letters(self._brokers, group)
        if not force:
            refuse_overtaken(self._brokers, letters, consent="pass force=True")
        retry = Retry(self._brokers, letters)
        retry.run()
        return Retried(count=retry.count, topics=tuple(sorted(retry.topics)), lost=retry.lost)

    def dismiss_dead_letters(self, group: str) -> int:
        """Give up the open dead letters of a group for good, and return their number.

        They stay in their topic, but `diagnose` and `retry_dead_letters` ignore them.

        Args:
            group: The id of the group.

        Raises:
            NotFound: The group has no dead-letter topic.
        """
        from .letters import open_letters

        return open_letters(self._brokers, group).dismiss()
