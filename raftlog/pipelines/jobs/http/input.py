"""An HTTP input as a job. Its server lasts as long as the process, and accepts while work runs."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Final

from raftlog.base.errors import RaftlogError
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.deadlines import until
from raftlog.clients.connection.errors import ClientError, InvalidArgument, Refused
from raftlog.clients.connection.session import Session
from raftlog.clients.records.schemas.plain_values import topics_with_schemas
from raftlog.clients.records.shared_producer.publisher import Publisher
from raftlog.pipelines.job_state.problems import Problem
from raftlog.pipelines.jobs.runtime.background import quiet_brokers
from raftlog.pipelines.jobs.runtime.failures import failure_of
from raftlog.pipelines.jobs.runtime.logged import LogOnly, WarningLog
from raftlog.pipelines.jobs.runtime.work import Link, OnReport, WorkReport

from . import topics
from .application import Application
from .in_flight import ANSWER_S_MAX
from .options import HttpOptions
from .rules import read_rules
from .sending import Sender
from .server import Server, check_certificate

POLL_S: Final = 0.1
LOOK_INTERVAL_S: Final = 2.0
SCHEMAS_INTERVAL_S: Final = 300.0  # Each check reads all schemas.
PROBE_S_MAX: Final = 5.0
LAST_UPLOAD_S: Final = 3.0  # At a stop, an upload that has begun has this long to end.


class HttpInput:
    """Creating one reads the secrets, and raises InvalidArgument. It connects to nothing."""

    def __init__(
        self, session: Session, options: HttpOptions, *, warn: Callable[[str], None]
    ) -> None:
        check_certificate(options.certificate)
        self.options = options
        self._session = session
        self._log = WarningLog(warn)
        self._warn = self._log.warn
        self._application = Application(options.topics, read_rules(options))
        self._server: Server | None = None
        self._schemas_checked_s = -math.inf
        self._schema_topics: frozenset[str] = frozenset()

    def check(self) -> list[str]:
        """Leave the port out, because the job itself may have it. Raises ClientError."""
        with Brokers(self._session) as brokers:
            topics.prepare(brokers, self.options.topics, validate_only=True)
            if found := topics_with_schemas(brokers, self.options.topics):
                raise topics.schema_error(min(found))
        return []

    @contextmanager
    def answering(self) -> Iterator[None]:
        with suppress(InvalidArgument):  # `prepare` tries again, and its error is reported.
            self._listening()
        try:
            yield
        finally:
            if self._server is not None:
                self._server.close()

    def _listening(self) -> Server:
        if self._server is None or not self._server.thread.is_alive():
            self._server = Server(self._application, self.options)
        return self._server

    def prepare(self) -> list[str]:
        """Return the topics that had to be created. Raises ClientError."""
        self._read_files()
        with Brokers(self._session) as brokers:
            closed = topics_with_schemas(brokers, self.options.topics)
            if closed.issuperset(self.options.topics):
                raise topics.schema_error(min(closed))
            created = topics.prepare(brokers, self.options.topics)
            for text in topics.warnings(brokers, self._session, self.options.topics):
                self._warn(text)
        self._schemas_checked_s = time.monotonic()
        self._schema_topics = self._application.closed_topics = closed
        return created

    def _read_files(self) -> None:
        """Raises InvalidArgument. The last good secrets and certificate then stay in use."""
        self._application.rules = read_rules(self.options)
        self._listening().renew_certificate()

    @contextmanager
    def accepting(self) -> Iterator[str]:
        """Yield the URL. The block ends when all requests that were taken have their answers."""
        application = self._application
        in_flight = application.in_flight
        with (
            quiet_brokers(self._session) as brokers,
            closing(Publisher(brokers, self._warn)) as publisher,
        ):
            in_flight.uploads_end_s = math.inf
            application.sender = Sender(publisher, self.options.topics, self.options.partitioner)
            try:
                yield self._listening().url
            finally:
                application.sender = None
                in_flight.uploads_end_s = time.monotonic() + LAST_UPLOAD_S
                deadline_s = in_flight.uploads_end_s + ANSWER_S_MAX
                while in_flight.tickets and time.monotonic() < deadline_s:
                    time.sleep(POLL_S)

    def watch(self, is_stopped: Callable[[], bool], report: OnReport) -> None:
        look_s = -math.inf
        report = self._log.added_to(report)
        failures: tuple[Problem | None, ...] = ()
        with quiet_brokers(self._session) as brokers:
            while not is_stopped():
                if time.monotonic() >= look_s:
                    failures = self._cluster_failure(brokers), self._file_failure()
                    report(self._report(*failures))
                    look_s = time.monotonic() + LOOK_INTERVAL_S
                self._log_refusals()
                time.sleep(POLL_S)
        self._log_refusals()
        report(self._report(*failures))  # A request may have been lost since the last look.

    def _log_refusals(self) -> None:
        for line in self._application.tally.log.take_lines(time.time()):
            self._warn(LogOnly(line))  # The report has the counts, and the last refusal.

    def _cluster_failure(self, brokers: Brokers) -> Problem | None:
        application = self._application
        try:
            with until(monotonic_s() + PROBE_S_MAX):
                topics.probe(brokers, self.options.topics)
            if sender := application.sender:
                sender.follow_login()
        except (ClientError, RaftlogError) as error:
            # A load balancer must not stop all topics because the cluster refuses one.
            application.is_cut_off = not isinstance(error, Refused)
            application.tally.note_outage(time.time())
            return failure_of(error)
        application.is_cut_off = False
        return application.tally.failure(time.time()) or self._schema_failure(brokers)

    def _schema_failure(self, brokers: Brokers) -> Problem | None:
        """Report a new schema, but keep accepting, because many senders never retry."""
        if time.monotonic() - self._schemas_checked_s >= SCHEMAS_INTERVAL_S:
            self._schemas_checked_s = time.monotonic()
            # Requests do not need the schemas, so the last result stays after an error.
            with suppress(ClientError, RaftlogError), until(monotonic_s() + PROBE_S_MAX):
                self._schema_topics = topics_with_schemas(brokers, self.options.topics)
            self._application.closed_topics &= self._schema_topics
        if not self._schema_topics:
            return None
        return failure_of(topics.schema_error(min(self._schema_topics)))

    def _file_failure(self) -> Problem | None:
        try:
            self._read_files()
            self._check_expiry()
        except InvalidArgument as error:
            return failure_of(error)
        return None

    def _check_expiry(self) -> None:
        """Senders give up during the handshake, so no refusal shows an expired certificate."""
        if self._listening().certificate_end_s <= time.time():
            raise InvalidArgument(
                f"the certificate in {self.options.certificate} has expired, so senders can't "
                "connect; put a new one into that file"
            )

    def _report(self, *failures: Problem | None) -> WorkReport:
        tally = self._application.tally
        failure = next(filter(None, failures), None)
        source = f"{self.options.verify} webhooks" if self.options.verify else "HTTP requests"
        now_s = time.time()
        return WorkReport(
            copied_count=tally.record_count,
            # During a failure, only the senders know what waits.
            lag_records=None if failure else 0,
            lag_s=None if failure else 0,
            failure=failure,
            problems=tuple(tally.problems(now_s)),
            links=tuple(Link(source, topic) for topic in self.options.topics),
            traffic=tally.traffic(now_s),
        )
