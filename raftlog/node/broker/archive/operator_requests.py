"""Dispatches the questions and orders that commands send to a broker about the archive.

`base/protocol/archive_questions.py` defines them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from raftlog.base.background import BackgroundTasks
from raftlog.base.errors import InvalidRequest
from raftlog.base.protocol import archive_questions as names
from raftlog.base.protocol.archive_questions import ArchiveAnswer
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.freeing import Freeing
from raftlog.node.broker.archive.previews import Previews, Shown
from raftlog.node.broker.archive.questions import Questions, Work
from raftlog.node.broker.archive.recorder import Recorder
from raftlog.node.broker.archive.take_losses import take_losses
from raftlog.node.broker.cluster.metadata import MetadataFollower


class OperatorRequests:
    """Answers questions, and carries out orders.

    A question must change nothing, because a client needs only the right to describe to ask it.
    """

    def __init__(
        self,
        archive: Archive,
        recorder: Recorder,
        freeing: Freeing,
        metadata: MetadataFollower,
        background: BackgroundTasks,
    ) -> None:
        self._archive = archive
        self._recorder = recorder
        self._freeing = freeing
        self._previews = Previews()
        self._questions = Questions(archive, background)
        self._work_of_questions: dict[str, Work] = {
            names.OWNER: self._check_owner,
            names.TAKE_LOSSES: lambda: take_losses(archive, metadata.image),
            names.FREEABLE: self._preview,
        }
        self._work_of_orders: dict[str, Callable[[Shown | None], Awaitable[list[str]]]] = {
            names.FREE: freeing.free,
            names.FREE_UNNEEDED: partial(freeing.free, spares_restore_point=True),
            names.FREE_RESTORE_POINTS: freeing.free_restore_points,
        }

    async def answer(self, question: str) -> ArchiveAnswer:
        if question in self._work_of_questions:
            self._questions.begin(question, self._work_of_questions[question])
        return await self._questions.answer(question)

    def obey(self, order: str) -> None:
        """Begin to carry out an order. Raises InvalidRequest."""
        if order == names.NOW:
            self._archive.ordered_ms = self._archive.clock.wall_ms()
            self._recorder.request()
            return
        what, _, preview_id = order.partition(" ")
        if what not in self._work_of_orders:
            raise InvalidRequest(f"The archive knows no order {order!r}.")
        shown = self._previews.get(preview_id) if preview_id else None
        if not self._questions.begin_again(names.FREED, partial(self._work_of_orders[what], shown)):
            raise InvalidRequest("This broker is still making room in the archive.")

    async def _preview(self) -> ArchiveAnswer:
        lines, shown = await self._freeing.preview()
        preview_id = self._previews.add(shown, now_ms=self._archive.clock.wall_ms())
        return ArchiveAnswer(lines=tuple(lines), preview_id=preview_id)

    async def _check_owner(self) -> list[str]:
        await self._archive.claim.require_own()
        return []
