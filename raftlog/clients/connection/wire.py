"""A small blocking Kafka client.

It can send any request, also those that confluent-kafka does not offer, such as DescribeQuorum.
"""

from __future__ import annotations

import itertools
import math
import socket
import ssl
import struct
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn

from raftlog.base.codes import ApiKey, Code
from raftlog.base.system import sockets
from raftlog.base.system.clocks import monotonic_s

from .deadlines import WAIT_S_MIN, limited, until
from .errors import (
    CONFIG_OPTION,
    BadClientFile,
    ClientError,
    InvalidArgument,
    InvalidCertificate,
    LoginRefused,
    NoAnswer,
    Refused,
    Unreachable,
    reason_of,
)
from .kafka_releases import OLDEST, needed_release
from .locks import run_locked
from .unknown_outcomes import UncertainCode, with_unknown_outcome

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields

    from .login import ClientLogin

API_VERSIONS_VERSION: Final = 3
ERROR_CODE: Final = slice(4, 6)  # In a response to ApiVersions, after the correlation id.
# A login is renewed after this share of its lifetime, so that the last request still ends in time.
RENEWAL_SHARE: Final = 0.7
RESPONSE_BYTES_MAX: Final = 100 * 1024 * 1024
READ_BYTES_MIN: Final = 256  # One system call reads a small response together with its length.
# Kafka reads the next request only after its response is read. So it must fit into the buffers.
PIPELINED_BYTES_MAX: Final = 32 * 1024
# After this silence, ask whether the server has vanished. A cluster notices that after 2 s.
SILENCE_S: Final = 2.0
SILENCE_GROWTH: Final = 1.3  # Ask again when the silence has grown by this factor.
ALLOW: Final = "an administrator can allow it with `raftlog acls allow`"
# Messages for the errors whose names in Kafka do not explain them.
MEANINGS: Final[Mapping[int, str]] = {
    Code.INVALID_TOPIC_EXCEPTION: (
        "the name of a topic must have 1 to 249 letters, digits, '.', '_' and '-', "
        "and must not be '.' or '..'"
    ),
}
# Advice that is added to the message of an error.
FIXES: Final[Mapping[int, str]] = {
    Code.TOPIC_AUTHORIZATION_FAILED: ALLOW,
    Code.GROUP_AUTHORIZATION_FAILED: ALLOW,
    Code.CLUSTER_AUTHORIZATION_FAILED: ALLOW,
    Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED: ALLOW,
    Code.SECURITY_DISABLED: (
        "a cluster has ACLs if its nodes have the setting authorizer.class.name, "
        "as with `raftlog up --secure`"
    ),
    Code.DELEGATION_TOKEN_AUTH_DISABLED: (
        "a cluster has tokens if its nodes have the setting delegation.token.secret.key, "
        "as with `raftlog up --secure`"
    ),
    Code.DELEGATION_TOKEN_REQUEST_NOT_ALLOWED: (
        "log in with a password or certificate, not with a token; "
        "the client properties choose the login"
    ),
}
CLIENT_ID: Final = "raftlog-cli"
CLIENT_SOFTWARE: Final[Mapping[str, str]] = {
    "client_software_name": CLIENT_ID,
    "client_software_version": "0",
}


_client_id: Final = ContextVar("client_id", default=CLIENT_ID)


@contextmanager
def as_client(client_id: str | None) -> Iterator[None]:
    """Send the requests of a block with this client id, if there is one."""
    token = _client_id.set(client_id or CLIENT_ID)
    try:
        yield
    finally:
        _client_id.reset(token)


class _Vanished(TimeoutError):
    """A wait has ended before its timeout, because the server has vanished."""


class WireClient:
    """One connection, with one request at a time: threads take turns.

    Raises Unreachable if the server closes it or does not answer in time.
    """

    def __init__(
        self,
        host: str,
        port: int,
        *,
        timeout_s: float,
        login: ClientLogin | None = None,
        config_argument: str = CONFIG_OPTION,
        connected: socket.socket | None = None,
        has_vanished: Callable[[], bool] | None = None,
        on_throttle: Callable[[int, float], None] | None = None,
    ) -> None:
        """Connect, and log in if the cluster needs that.

        Errors name `config_argument` as the way to give a login. `connected` is a new socket to
        this server, if the caller has one. If `has_vanished` returns True, a long wait ends early.
        `on_throttle` gets the API key and the seconds of each throttle time in a response.
        """
        self.server = host, port
        self.address = f"{host}:{port}"
        self.timeout_s = timeout_s
        self.opened_s = monotonic_s()
        self._has_vanished = has_vanished
        self._on_throttle = on_throttle
        # True after a failed or interrupted request, whose response may still arrive.
        self._is_broken = False
        self._read_ahead = b""
        self._lock = threading.Lock()
        self._correlation_ids = itertools.count(1)
        self._login = login
        self._renewal_s = math.inf  # When the login must be renewed.
        self._config_argument = config_argument
        self._versions: dict[int, tuple[int, int]] = {}
        timeout_s = limited(timeout_s)
        try:
            self._socket = connected or self._wait(
                lambda wait_s: sockets.connect(host, port, timeout_s=wait_s),
                monotonic_s() + timeout_s,
            )
            self._socket.settimeout(timeout_s)
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if login is not None:
                self._log_in(login, host)
        except OSError as error:
            raise self._unreachable(error, timeout_s) from None

    def renew_login(self) -> None:
        """Log in again if the session ends soon (KIP-368).

        No other thread may use the connection meanwhile.
        """
        if self._login is not None and monotonic_s() >= self._renewal_s:
            host, _port = self.server
            self._log_in(self._login, host)

    def _log_in(self, login: ClientLogin, host: str) -> None:
        from .login import LoginFailed, tls_problem

        try:
            if login.context is not None and not isinstance(self._socket, ssl.SSLSocket):
                self._socket = login.context.wrap_socket(self._socket, server_hostname=host)
            try:
                lifetime_ms = login.log_in(self.request)
            except BaseException:
                self.close()
                raise
            self._renewal_s = monotonic_s() + RENEWAL_SHARE * (lifetime_ms or math.inf) / 1000
        except ssl.SSLError as error:
            problem = f"{self.address}: the TLS handshake failed: {tls_problem(error)}"
            if isinstance(error, ssl.SSLCertVerificationError):
                raise InvalidCertificate(problem, error.verify_message) from None
            raise ClientError(problem) from None
        except LoginFailed as error:
            if login.file_problem is not None:
                problem = f"{login.file_problem}; {self.address} refuses the earlier login: {error}"
                raise BadClientFile(problem) from None
            raise LoginRefused(f"{self.address}: {error}") from None

    def __enter__(self) -> WireClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._socket.close()

    def abort(self) -> None:
        """End another thread's request, and discard what the server has not received of it."""
        sockets.with_descriptor(self._socket.fileno(), sockets.abort)

    def _in_turn[T](self, work: Callable[[], T]) -> T:
        """Run `work` when no other thread uses the connection. Raises NoAnswer at the deadline."""
        timeout_s = limited(threading.TIMEOUT_MAX)
        return run_locked(self._lock, work, timeout_s=timeout_s, if_busy=self._miss_turn)

    def _miss_turn(self) -> NoReturn:
        raise NoAnswer(f"{self.address}: no answer to an earlier request")

    def is_usable(self) -> bool:
        """Return False if a request has failed, or if the server has closed the connection."""
        return self._in_turn(self._is_open)

    def seems_usable(self) -> bool:
        """Like `is_usable`, but return True instead of waiting for another thread's request."""
        return run_locked(self._lock, self._is_open, timeout_s=0, if_busy=lambda: True)

    @property
    def is_busy(self) -> bool:
        return self._lock.locked()

    def _is_open(self) -> bool:
        if not self._is_broken:
            try:
                # No request is open, so a healthy connection has nothing to read.
                self._socket.settimeout(0)
                self._socket.recv(1)
            except BlockingIOError, ssl.SSLWantReadError:
                return True
            except OSError:
                pass
            self._is_broken = True
        return False

    @property
    def own_host(self) -> str:
        """The address of this machine in the network of the server."""
        return str(self._socket.getsockname()[0])

    def request(
        self,
        api_key: int,
        fields: Mapping[str, Any],
        *,
        version_min: int = 0,
        version_max: int | None = None,
    ) -> Fields:
        """Send a request in the highest version that both sides support.

        Raises ClientError if the server does not support one that is needed.
        """
        return self._ask(api_key, self._version_of(api_key, version_min, version_max), fields)

    def pipeline(
        self, api_key: int, requests: Sequence[Mapping[str, Any]], *, version_min: int = 0
    ) -> list[Fields]:
        """Do what `request` does for several requests, in one round trip."""
        version = self._version_of(api_key, version_min, None)
        frames = [self._encode(api_key, version, fields) for fields in requests]
        if sum(map(len, frames[1:])) <= PIPELINED_BYTES_MAX:
            answers = self.exchange(b"".join(frames), len(frames))
        else:
            answers = [answer for frame in frames for answer in self.exchange(frame, 1)]
        return [self._decode(api_key, version, answer) for answer in answers]

    def send(self, api_key: int, fields: Mapping[str, Any], *, version_max: int) -> None:
        """Do what `request` does for one that has no response: Produce with acks=0."""
        frame = self._encode(api_key, self._version_of(api_key, 0, version_max), fields)
        self.is_usable()  # Writing to a connection that the server has closed raises no error.
        self.exchange(frame, 0)

    def _version_of(self, api_key: int, version_min: int, version_max: int | None) -> int:
        from raftlog.base.protocol.messages import API_VERSIONS, api_name

        supported = self.supported_versions()
        known_lowest, known_highest = API_VERSIONS[api_key]
        needed_lowest = max(known_lowest, version_min)
        if api_key not in supported:
            release = needed_release(api_key, needed_lowest)
            hint = f": this needs {release}" if release else ""
            if api_key == ApiKey.METADATA:
                hint = ": it is a controller, not a broker"
            raise ClientError(
                f"{self.address} does not support {api_name(api_key)} (API key {api_key}){hint}"
            )

        lowest, highest = supported[api_key]
        needed_highest = known_highest if version_max is None else min(known_highest, version_max)
        version = min(highest, needed_highest)
        if version < max(lowest, needed_lowest):
            release = needed_release(api_key, needed_lowest) or f"Kafka {OLDEST} or later"
            hint = f": this needs {release}" if highest < needed_lowest else ""
            raise ClientError(
                f"{self.address} supports versions {lowest} to {highest} of {api_name(api_key)}, "
                f"not {needed_lowest} to {needed_highest}{hint}"
            )
        return version

    def supports(self, api_key: int, version: int = 0) -> bool:
        """True if the server has this version of an API, or a later one."""
        _, highest = self.supported_versions().get(api_key, (-1, -1))
        return highest >= version

    def request_unadvertised(self, api_key: int, version: int, fields: Mapping[str, Any]) -> Fields:
        """Send a private request that ApiVersions does not list.

        The caller knows that the server has it.
        """
        return self._ask(api_key, version, fields)

    def supported_versions(self) -> Mapping[int, tuple[int, int]]:
        """Return the lowest and highest version that the server supports, by API key."""
        if not self._versions:
            answer = self._ask(ApiKey.API_VERSIONS, API_VERSIONS_VERSION, CLIENT_SOFTWARE)
            self._versions = {
                item.api_key: (item.min_version, item.max_version) for item in answer.api_keys
            }
        return self._versions

    def _ask(self, api_key: int, version: int, fields: Mapping[str, Any]) -> Fields:
        (answer,) = self.exchange(self._encode(api_key, version, fields), 1)
        # Kafka before 2.4 refuses our ApiVersions, with a response in version 0 (KIP-511).
        is_refused = int.from_bytes(answer[ERROR_CODE]) == Code.UNSUPPORTED_VERSION
        if api_key == ApiKey.API_VERSIONS and version > 0 and is_refused:
            return self._ask(api_key, 0, fields)
        return self._decode(api_key, version, answer)

    def _encode(self, api_key: int, version: int, fields: Mapping[str, Any]) -> bytes:
        from raftlog.base.protocol.messages import encode_request

        try:
            frame = encode_request(
                api_key, version, next(self._correlation_ids), _client_id.get(), fields
            )
        except struct.error, OverflowError:
            # Numeric options are checked earlier. Offsets and ids in a string or a file are not.
            raise InvalidArgument(
                "a number is too large for Kafka's protocol: ids have 32 bits, offsets and times 64"
            ) from None
        return struct.pack(">i", len(frame)) + frame

    def _decode(self, api_key: int, version: int, answer: bytes) -> Fields:
        from raftlog.base.protocol.messages import MalformedFrame, decode_response

        try:
            _, decoded = decode_response(api_key, version, answer)
        except MalformedFrame as error:
            raise ClientError(f"{self.address}: {error}") from None
        if self._on_throttle and (throttle_ms := getattr(decoded, "throttle_time", 0)):
            self._on_throttle(api_key, throttle_ms / 1000)
        return decoded

    def exchange(self, frames: bytes, response_count: int) -> list[bytes]:
        """Send encoded requests with their lengths, and return the responses without theirs."""
        return self._in_turn(partial(self._exchange, frames, response_count))

    def _exchange(self, frames: bytes, response_count: int) -> list[bytes]:
        if self._is_broken:
            raise Unreachable(f"{self.address}: connection closed")
        timeout_s = limited(self.timeout_s)
        deadline = monotonic_s() + timeout_s
        # The flag stays set if anything interrupts the exchange, also Ctrl-C. Otherwise the
        # next request would read the response to this one.
        self._is_broken = True
        try:
            self._write(frames, deadline)
            answers = [self._read_frame(deadline) for _ in range(response_count)]
        except OSError as error:
            # TCP would keep sending the request, which could then take effect after later ones.
            sockets.forget_unsent(self._socket)
            self.close()
            raise self._unreachable(error, timeout_s) from None
        self._is_broken = bool(self._read_ahead)
        return answers

    def _write(self, data: bytes, deadline: float) -> None:
        rest = memoryview(data)
        while rest:
            rest = rest[self._wait(partial(self._call, self._socket.send, rest), deadline) :]

    def _read_frame(self, deadline: float) -> bytes:
        if not self._read_ahead:
            receive = partial(self._call, self._socket.recv, READ_BYTES_MIN)
            start = self._wait(receive, deadline)
            if 0 < int.from_bytes(start[:4]) == len(start) - 4:
                return start[4:]  # It is exactly one response.
            self._read_ahead = start
        (size,) = struct.unpack(">i", self._read(4, deadline))
        if not 0 < size <= RESPONSE_BYTES_MAX:
            raise ClientError(f"{self.address} does not speak Kafka's protocol")
        return self._read(size, deadline)

    def _read(self, size: int, deadline: float) -> bytes:
        parts = []  # Joining them once saves a copy, which is 5% of the time of `raftlog.read`.
        part = self._read_ahead
        while len(part) < size:
            parts.append(part)
            size -= len(part)
            receive = partial(self._call, self._socket.recv, max(size, READ_BYTES_MIN))
            if not (part := self._wait(receive, deadline)):
                raise ConnectionResetError("connection closed")
        parts.append(part[:size])
        self._read_ahead = part[size:]
        return b"".join(parts)

    def _call[T](self, method: Callable[[Any], T], argument: object, wait_s: float) -> T:
        if self._socket.gettimeout() != wait_s:  # Setting it is a system call.
            self._socket.settimeout(wait_s)
        return method(argument)

    def _wait[T](self, step: Callable[[float], T], deadline_s: float) -> T:
        """Repeat a socket call until it does not time out. `step` gets its timeout.

        Raises TimeoutError at the deadline, or when the server has vanished.
        """
        began_s = monotonic_s()
        wait_s = math.inf if self._has_vanished is None else SILENCE_S
        while True:
            left_s = max(WAIT_S_MIN, deadline_s - monotonic_s())
            try:
                return step(min(wait_s, left_s))
            except TimeoutError as error:
                # With an errno, the system has given up the connection.
                if self._has_vanished is None or left_s <= wait_s or error.errno:
                    raise
            with until(deadline_s):
                if self._has_vanished():
                    raise _Vanished(f"no answer in {monotonic_s() - began_s:.1f} s")
            wait_s = (SILENCE_GROWTH - 1) * (monotonic_s() - began_s)

    def _unreachable(self, error: OSError, timeout_s: float) -> Unreachable:
        if isinstance(error, _Vanished):
            return NoAnswer(f"{self.address}: {error}")
        if isinstance(error, TimeoutError):
            return NoAnswer(f"{self.address}: no answer in {timeout_s:.1f} s")
        reason = reason_of(error)
        if isinstance(error, ConnectionResetError) and self._login is None:
            how = (
                f"{CONFIG_OPTION} FILE"
                if self._config_argument == CONFIG_OPTION
                else self._config_argument
            )
            reason += f" (if the cluster needs a login, give {how})"
        return Unreachable(f"{self.address}: {reason}")


def error_of(code: int, message: str | None = None) -> Refused | None:
    """Return the exception for an error code in a response, or None if the code is 0."""
    if int(code) == 0:
        return None
    from raftlog.base.errors import error_for

    text = message or MEANINGS.get(int(code)) or str(error_for(int(code))).replace("_", " ")
    fix = FIXES.get(int(code))
    error = Refused(int(code), text if fix is None else f"{text.rstrip('.')}: {fix}")
    return with_unknown_outcome(error) if isinstance(code, UncertainCode) else error


def check(code: int, message: str | None = None, *, about: object = None) -> None:
    """Raise Refused if a response has an error code.

    If `about` is given, the message begins with it.
    """
    problem = error_of(code, message)
    if problem is not None:
        raise problem if about is None else Refused(problem.code, f"{about}: {problem}")
