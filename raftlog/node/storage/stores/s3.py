"""An object store in an S3 bucket. obstore signs and sends the requests in its own threads.

S3-compatible servers differ. The store learns from the responses whether the bucket needs
checksums, whether the server obeys If-None-Match, and whether it has DeleteObjects.

The text of an obstore error is never passed on, because it can contain the credentials.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
import threading
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterator, Sequence
from datetime import timedelta
from functools import cached_property, partial
from itertools import zip_longest
from typing import Any, Final, NamedTuple

import obstore
from obstore.exceptions import BaseError

from raftlog.base.config.archive_url import Bucket
from raftlog.base.environment import Buffer, StoredObject
from raftlog.base.errors import ConfigError, ObjectMissing, ObjectUnreadable, StoreError, StoreFull
from raftlog.base.extras import require_version
from raftlog.node.storage.stores.keys import checked_key, checked_prefix
from raftlog.node.storage.stores.s3_access import Access

require_version("an archive in a bucket", obstore, extra="s3")

PART_BYTES: Final = 5 * 2**20  # The minimum of S3. Its 10,000 parts then hold 48 GiB.
PARTS_IN_FLIGHT_MAX: Final = 2  # For each upload.
# A larger write may take longer than SILENCE_S_MAX on a slow link.
SMALL_BYTES_MAX: Final = 64 * 1024
CONNECT_S_MAX: Final = 10
SILENCE_S_MAX: Final = 30
REQUEST_S_MAX: Final = 600  # In this time, the parts of six uploads pass a link of 1 Mbit/s.
RETRIES_MAX: Final = 2  # The callers try again, too.
REPEATS_MAX: Final = 2  # See `_repeated`. The next connection in the pool may be broken too.
REPEAT_PAUSE_S: Final = 0.1  # After an error that S3 says to repeat. It doubles each time.
ABORT_S_MAX: Final = 2  # How long `close` waits for the server to abort unfinished uploads.
KEYS_PER_SLICE: Final = 500
DELETES_AT_ONCE: Final = 10  # If the server takes one key per request.

_NO_ROOM: Final = re.compile("QuotaExceeded|StorageFull|InsufficientStorage")  # In an error's code.
# Some servers answer with a general code. A limit of requests or downloads does not match.
_NO_ROOM_MESSAGE: Final = re.compile(
    "<Message>[^<]*(storage cap|(bucket|size|space) quota)[^<]*(exceeded|reached)", re.IGNORECASE
)
_INSUFFICIENT_STORAGE: Final = 507
_BAD_REQUESTS: Final = (400, 405)
_TO_REPEAT: Final = {  # By the error's code, with its meaning.
    "RequestTimeout": "the request did not arrive in time; check the network to the server",
    "ConditionalRequestConflict": "another request was changing the same object",
}
_BUCKET_IN_HOST: Final = "it needs the bucket in the host name: set archive.s3.bucket.in.host=true"
_HINTS: Final[dict[int | str, str]] = {  # By the error's code, or else by its status.
    "InvalidObjectState": (
        "the object is in a cold storage class: copy it to the standard class, "
        "and let no lifecycle rule move objects"
    ),
    "SecondLevelDomainForbidden": _BUCKET_IN_HOST,
    "PathStyleDomainForbidden": _BUCKET_IN_HOST,
    "VirtualHostDomainRequired": _BUCKET_IN_HOST,
    "NotImplemented": "it lacks a part of the S3 API",
    301: "check archive.s3.region",
    400: "check archive.s3.region and archive.s3.endpoint",
    401: "check the credentials",
    403: "check the credentials, their permissions, the bucket's name and this machine's clock",
    404: "check archive.s3.endpoint",
}
_CAUSES: Final = {
    "InvalidCertificate": (
        "its certificate is not valid for it, or not trusted; see archive.s3.ca.location"
    ),
    "InvalidContentType": "it does not speak TLS",
    "dns error": "its name was not found",
    "ConnectionRefused": "the connection was refused",
    "TimedOut": "it did not answer in time",
    "BareRedirect": "it has the bucket in another region; check archive.s3.region",
}

logger = logging.getLogger(__name__)
_environment_lock: Final = threading.Lock()


class _Answered(StoreError):
    """The server has answered with an error."""

    status = 0
    code = ""

    @property
    def is_unimplemented(self) -> bool:
        return self.status == 501 or self.code == "NotImplemented"


class _Disconnected(StoreError):
    """The connection has ended without a response. The server may have carried out the request."""


class _Postponed(StoreError):
    """The server has not carried out the request, and expects it again."""


class _Clients(NamedTuple):
    """Two clients for writes, with a short and a long read timeout."""

    usual: obstore.store.S3Store
    patient: obstore.store.S3Store  # For large writes: a server is silent while it receives.


class S3Store:
    """An `environment.ObjectStore` in a bucket. The bucket must exist: it is never created here."""

    def __init__(self, bucket: Bucket, access: Access) -> None:
        """Raises ConfigError."""
        self._bucket = bucket
        self._endpoint = access.endpoint
        self._uses_role = "access_key_id" not in access.credentials
        self._access = access
        self._client = _client(bucket, access, silence_s_max=SILENCE_S_MAX)
        self._writers = _Clients(self._client, _client(bucket, access, silence_s_max=REQUEST_S_MAX))
        # For a server without DeleteObjects.
        self._single_deleter: obstore.store.S3Store | None = None
        self._uploads: set[asyncio.Future[Any]] = set()
        # True if the server is known to obey If-None-Match.
        self._has_conditions: bool | None = None

    @cached_property
    def _checksum_writers(self) -> _Clients:
        """The clients for a bucket with Object Lock, which needs a checksum with each write.

        Other buckets get no checksum, because it costs time and some servers refuse it.
        """
        client = partial(_client, self._bucket, self._access, checksum_algorithm="SHA256")
        return _Clients(
            usual=client(silence_s_max=SILENCE_S_MAX), patient=client(silence_s_max=REQUEST_S_MAX)
        )

    async def _ask[Result](self, key: str, request: Awaitable[Result]) -> Result:
        try:
            return await request
        except (BaseError, OSError, ValueError) as error:
            raise self._error(key, str(error)) from None

    async def _ask_repeatedly[Result](
        self, key: str, send: Callable[[], Awaitable[Result]]
    ) -> Result:
        """Like `_ask`, for a request that does no harm if the server carries it out twice."""
        return await _repeated(lambda: self._ask(key, send()))

    def _error(self, key: str, text: str) -> StoreError:
        """Translate the text of an obstore error into a StoreError with a message of our own.

        That text includes the server's response, which can repeat the credentials.
        """
        where = f"{self._bucket}/{key} at {self._endpoint}"
        if invalid := re.match(
            r'Encountered object with invalid path: [^"]*"(.*?)"(?: contained|: Encountered)',
            text,
            re.DOTALL,
        ):
            return StoreError(
                f"{where} can't be listed, because the bucket has the key {invalid[1]!r}, "
                "which is no valid path: move or delete it"
            )

        status = _first_group(r"status code: ([0-9]{3})", text)
        code = _first_group(r'(?:<Code>|code: ")([A-Za-z]{1,60}[0-9]?)[<"]', text)
        if code == "NoSuchBucket":
            return StoreError(f"the bucket {self._bucket.name} does not exist at {self._endpoint}")
        # A failed request that does not name the bucket was one for the role's credentials.
        url = _first_group(r"Error performing [A-Z]+ (\S+)", text)
        if self._uses_role and url and f"/{self._bucket.name}" not in url:
            return StoreError(
                f"{where}: this machine got no credentials from its cloud; "
                "see archive.s3.credentials"
            )
        if not status and not code:
            cause = _connection_failure_in(text)
            # obstore has already repeated what may help against the known causes.
            kind = StoreError if cause in _CAUSES.values() else _Disconnected
            return kind(
                f"{where}: the request to the server failed: {cause}{_proxy_hint(self._endpoint)}"
            )
        return self._response_error(where, text, status=status, code=code)

    def _response_error(self, where: str, text: str, *, status: str, code: str) -> StoreError:
        """Return the error for a response with an HTTP status, an S3 error code, or both."""
        # Only this code proves that the object is missing. A bare 404 may come from a proxy, or
        # from another server.
        if code == "NoSuchKey":
            return ObjectMissing(f"{where} is missing")

        number = int(status) if status else 0
        answer = f"{status} {code}".strip()
        is_full = (
            number == _INSUFFICIENT_STORAGE
            or _NO_ROOM.search(code)
            or _NO_ROOM_MESSAGE.search(text)
        )
        if is_full:
            return StoreFull(f"the archive {self._bucket} is full: the server answered {answer}")
        if code in _TO_REPEAT:
            return _Postponed(f"{where}: the server answered {answer}; {_TO_REPEAT[code]}")
        hint = _HINTS.get(code) or _HINTS.get(number)
        if code == "InvalidObjectState":
            return ObjectUnreadable(f"{where}: the server answered {answer}; {hint}")

        message = f"{where}: the server answered {answer}"
        if hint:
            message += f"; {hint}"
        if not code:
            message += _proxy_hint(self._endpoint)
        error = _Answered(message)
        error.status = number
        error.code = code
        return error

    async def put(self, key: str, content: Buffer) -> None:
        await _repeated(partial(self._put_whole, key, [content]))

    async def _put_whole(self, key: str, parts: Sequence[Buffer], mode: Any = "overwrite") -> None:
        """Write an object with one request, and learn whether the bucket needs checksums.

        A node writes small objects all the time, so `_put_multipart` can rely on what is learned
        here.
        """

        async def put_by(writers: _Clients) -> None:
            client = writers.usual if sum(map(len, parts)) <= SMALL_BYTES_MAX else writers.patient
            await self._ask(
                key,
                obstore.put_async(
                    client, checked_key(key), iter(parts), mode=mode, use_multipart=False
                ),
            )

        tried = self._writers
        try:
            await put_by(tried)
        except _Answered as error:
            may_need_checksum = error.code in ("InvalidRequest", "MissingContentMD5")
            if not may_need_checksum or tried is self._checksum_writers:
                raise
            await put_by(self._checksum_writers)
            self._writers = self._checksum_writers

    async def put_parts(self, key: str, parts: Callable[[], AsyncIterable[Buffer]]) -> None:
        # obstore can't send a single part again, so the whole upload is repeated.
        await _repeated(lambda: self._put_parts_once(key, parts()))

    async def _put_parts_once(self, key: str, parts: AsyncIterable[Buffer]) -> None:
        rest = aiter(parts)
        first = []
        size_bytes = 0
        async for part in rest:
            first.append(part)
            size_bytes += len(part)
            if size_bytes > PART_BYTES:
                return await self._put_multipart(key, _chained(first, rest))
        await self._put_whole(key, first)

    async def _put_multipart(self, key: str, parts: AsyncIterator[Buffer]) -> None:
        """Write a large object with a multipart upload.

        obstore aborts an upload on the server if its input fails, but not if it is cancelled. So
        the upload runs as a separate future, and a cancellation of this method makes its input
        fail.
        """
        # The queue holds at most one part, followed by the end: None, or an error to abort.
        handed: asyncio.Queue[Buffer | StoreError | None] = asyncio.Queue()
        has_room = asyncio.Event()

        async def feed() -> AsyncIterator[Buffer]:
            while (part := await handed.get()) is not None:
                if isinstance(part, StoreError):
                    raise part
                has_room.set()
                yield part

        def ended(upload: asyncio.Future[Any]) -> None:
            has_room.set()
            self._uploads.discard(upload)
            # No task awaits an aborted upload. Retrieve its error, so that asyncio does not log it.
            _ = upload.cancelled() or upload.exception()

        request = obstore.put_async(
            self._writers.patient,
            checked_key(key),
            feed(),
            chunk_size=PART_BYTES,
            max_concurrency=PARTS_IN_FLIGHT_MAX,
        )
        upload = asyncio.ensure_future(request)
        self._uploads.add(upload)
        upload.add_done_callback(ended)
        try:
            async for part in parts:
                handed.put_nowait(part)
                await has_room.wait()
                has_room.clear()
                if upload.done():
                    break
            handed.put_nowait(None)
            await asyncio.wait([upload])
            await self._ask(key, upload)
        finally:
            # This aborts an unfinished upload. A finished one never reads it.
            handed.put_nowait(StoreError("the upload was given up"))

    async def create(self, key: str, content: Buffer) -> bool:
        # Until the server is known to obey If-None-Match, check for the object first.
        if not self._has_conditions and await self._exists(key):
            return False
        is_created = await self._create_despite_disconnect(key, content)
        if is_created and self._has_conditions is None:
            # Test the server once: it must refuse to create the same object again.
            self._has_conditions = not await _repeated(partial(self._create, key, content))
            if not self._has_conditions:
                logger.warning(
                    "%s does not obey If-None-Match: stop this cluster before you restore from %s",
                    self._endpoint,
                    self._bucket,
                )
        return is_created

    async def _create_despite_disconnect(self, key: str, content: Buffer) -> bool:
        was_disconnected = False

        async def attempt() -> bool:
            nonlocal was_disconnected
            try:
                return await self._create(key, content)
            except _Disconnected:
                was_disconnected = True
                raise

        if await _repeated(attempt):
            return True
        # The object exists, but a request without a response may be the one that has created it.
        return was_disconnected and bytes(await self.get(key)) == bytes(content)

    async def _create(self, key: str, content: Buffer) -> bool:
        try:
            await self._put_whole(key, [content], "create")
        except _Answered as error:
            if error.status in (304, 412):
                return False
            if self._has_conditions or not error.is_unimplemented:
                raise
            # As if the server ignored the condition. `create` has checked that the key is free.
            await self._put_whole(key, [content])
        return True

    async def get(self, key: str, *, start: int = 0, end: int | None = None) -> Buffer:
        # An HTTP range can't be empty. The request for the size still reports a missing object.
        if end is not None and end <= start:
            await self.size(key)
            return b""
        options: Any = None
        if end is not None:
            options = {"range": (start, end)}
        elif start:
            options = {"range": {"offset": start}}

        async def download() -> Buffer:
            response = await obstore.get_async(self._client, checked_key(key), options=options)
            return memoryview(await response.bytes_async())

        try:
            return await self._ask_repeatedly(key, download)
        except _Answered as error:
            if error.status != 416:  # The range begins after the end of the object.
                raise
            return b""

    async def size(self, key: str) -> int:
        send = partial(obstore.head_async, self._client, checked_key(key))
        try:
            head = await self._ask_repeatedly(key, send)
        except _Answered:
            # The response to HEAD has no body. The response to GET says whether the object, the
            # bucket or a permission is missing.
            await self.get(key, end=1)
            head = await self._ask_repeatedly(key, send)
        return head["size"]

    async def _exists(self, key: str) -> bool:
        try:
            await self.size(key)
        except ObjectMissing:
            return False
        return True

    async def list(self, prefix: str) -> AsyncIterator[StoredObject]:
        slices = obstore.list(
            self._client, checked_prefix(prefix) or None, chunk_size=KEYS_PER_SLICE
        )
        while entries := await self._ask(prefix, anext(slices, None)):
            for entry, following in zip_longest(entries, entries[1:]):
                key = entry["path"]
                size_bytes = entry["size"]
                if len(key) <= len(prefix):
                    continue  # The folder marker of the prefix itself.
                next_key = following["path"] if following else ""
                if size_bytes or not await self._is_folder(key, next_key):
                    yield StoredObject(key, size_bytes)

    async def _is_folder(self, key: str, next_key: str) -> bool:
        """True if an empty object is only a folder marker, as web consoles create them.

        The key of a marker ends with `/`, but obstore lists it without the slash.
        """
        return next_key.startswith(f"{key}/") or not await self._exists(key)

    async def delete(self, keys: Sequence[str]) -> None:
        for start in range(0, len(keys), KEYS_PER_SLICE):
            await self._delete([checked_key(key) for key in keys[start : start + KEYS_PER_SLICE]])

    async def _delete(self, keys: Sequence[str]) -> None:
        if self._single_deleter is None:
            try:
                send = partial(obstore.delete_async, self._client, keys)
                return await self._ask_repeatedly(keys[0], send)
            except _Answered as error:
                # Servers without DeleteObjects have no common code: Google's is InvalidArgument.
                if not error.is_unimplemented and error.status not in _BAD_REQUESTS:
                    raise
            self._single_deleter = _client(
                self._bucket, self._access, silence_s_max=SILENCE_S_MAX, disable_bulk_delete=True
            )
        for start in range(0, len(keys), DELETES_AT_ONCE):
            requests = [
                self._ask_repeatedly(key, partial(obstore.delete_async, self._single_deleter, key))
                for key in keys[start : start + DELETES_AT_ONCE]
            ]
            for result in await asyncio.gather(*requests, return_exceptions=True):
                if result is not None and not isinstance(result, ObjectMissing):
                    raise result

    async def close(self) -> None:
        if self._uploads:
            await asyncio.wait(self._uploads, timeout=ABORT_S_MAX)
        for upload in tuple(self._uploads):
            upload.cancel()


async def _repeated[Result](ask: Callable[[], Awaitable[Result]]) -> Result:
    """Ask again if the connection ends without a response, or if the server asks for that.

    A server may close a connection just as the next request is sent, as MinIO does after a 412.
    obstore then repeats only some kinds of requests, and not DeleteObjects.
    """
    for repeat in range(REPEATS_MAX):
        try:
            return await ask()
        except _Disconnected:
            continue
        except _Postponed:
            await asyncio.sleep(REPEAT_PAUSE_S * 2**repeat)
    return await ask()


def _first_group(pattern: str, text: str) -> str:
    """Return the first group of the pattern's first match, or "" if there is no match."""
    match = re.search(pattern, text)
    return match[1] if match else ""


def _connection_failure_in(text: str) -> str:
    """Return why a request got no response, given the text of the obstore error."""
    for mark, cause in _CAUSES.items():
        if mark in text:
            return cause
    os_message = _first_group(
        r'Os \{\s+code: [0-9]+,\s+kind: \w+,\s+message: "([^"]{1,100})"', text
    )
    return os_message or "it gave no valid answer"


def _proxy_hint(endpoint: str) -> str:
    """Return a hint that names the proxy variable which obstore may have used, or "".

    The hint omits the variable's value, which may contain a password.
    """
    names = [
        name
        for kind in (endpoint.partition(":")[0], "all")
        for name in (f"{kind}_proxy", f"{kind.upper()}_PROXY")
        if os.environ.get(name)
    ]
    if not names:
        return ""
    return (
        f"; the request went to the proxy in the variable {names[0]}, "
        "unless no_proxy names the server"
    )


async def _chained(first: list[Buffer], rest: AsyncIterator[Buffer]) -> AsyncIterator[Buffer]:
    while first:
        yield first.pop(0)
    async for part in rest:
        yield part


def _client(
    bucket: Bucket, access: Access, *, silence_s_max: int, **more: object
) -> obstore.store.S3Store:
    is_plain = access.endpoint.startswith("http:")
    # Without TLS, only the signed hash of the content lets the server notice damage on the way.
    config: Any = {
        "endpoint": access.endpoint,
        "region": access.region,
        "unsigned_payload": not is_plain,
        **access.credentials,
        **more,
    }
    if access.has_bucket_in_host:
        scheme, _, host = access.endpoint.partition("://")
        config |= {
            "endpoint": f"{scheme}://{bucket.name}.{host}",
            "virtual_hosted_style_request": True,
        }
    times = {
        "connect_timeout": CONNECT_S_MAX,
        "read_timeout": silence_s_max,
        "timeout": REQUEST_S_MAX,
    }
    options: Any = {"allow_http": is_plain} | {
        name: timedelta(seconds=time_s) for name, time_s in times.items()
    }
    if access.authorities is not None:
        options["root_certificate"] = access.authorities
    retries: Any = {"max_retries": RETRIES_MAX, "retry_timeout": timedelta(seconds=CONNECT_S_MAX)}
    try:
        with _without_variables_of_aws():
            return obstore.store.S3Store(
                bucket.name,
                prefix=bucket.prefix or None,
                config=config,
                client_options=options,
                retry_config=retries,
            )
    except BaseError, ValueError:
        fix = (
            "check that archive.s3.ca.location has certificates as PEM"
            if "root_certificate" in options
            else "install the system's CA certificates"
        )
        raise ConfigError(f"can't set up the client for {bucket}: {fix}") from None


@contextlib.contextmanager
def _without_variables_of_aws() -> Iterator[None]:
    """Hide the environment variables AWS_… while a client is created.

    obstore reads them at that moment. No option turns that off, and some of the variables override
    its arguments.
    """
    with _environment_lock:
        hidden = {
            name: os.environ.pop(name) for name in tuple(os.environ) if name.startswith("AWS_")
        }
        try:
            yield
        finally:
            os.environ.update(hidden)
