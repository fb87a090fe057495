"""`Admin`'s methods for damaged files. scrubbing.py and losses.py do the work."""

from __future__ import annotations

from raftlog.clients.connection.progress import OnProgress

from .arguments import Partitions, choose, one_name
from .connected import Connected
from .damage_results import Loss, Scrub


class DamageAdmin(Connected):
    """Checks the files of raftlog's brokers, and gives up records that no replica has intact."""

    def scrub(self, topic: str | None = None, *, progress: OnProgress | None = None) -> Scrub:
        """Let all brokers check their files now, and wait for their repairs.

        A broker that can't be scrubbed raises nothing, but has an `error` in the result. So check
        the result's `is_intact`. After KeyboardInterrupt, the brokers continue.

        Args:
            topic: Check only the files of this topic.
            progress: Called with a `Progress` during the wait.

        Raises:
            NotFound: The topic does not exist.
        """
        from .scrubbing import scrub

        name = None if topic is None else one_name(topic, "topic")
        return scrub(self._brokers, name, progress)

    def accept_loss(
        self, partitions: Partitions, *, force: bool = False, dry_run: bool = False
    ) -> Loss:
        """Let readers skip damaged offsets that no replica has intact, and return these offsets.

        In a compacted topic, an older value or a deleted key may come back.

        Args:
            partitions: Topics, patterns or partitions, as for `list_partitions`.
            force: Give up the offsets even if an intact replica may still exist.
            dry_run: Change nothing. Only return the offsets, and the reasons why an intact replica
                may still exist.

        Raises:
            NotFound: A topic or partition does not exist, or a pattern matches nothing.
            ClientError: An intact replica may still exist, for example on a broker that is down,
                and `force` is False. Also if a replica is still damaged afterwards.
        """
        from .losses import accept, find_loss

        loss = find_loss(self._brokers, choose(self._brokers, partitions))
        if not dry_run:
            accept(self._brokers, loss, force=force)
        return loss
