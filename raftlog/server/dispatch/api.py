"""How an API is declared: once, in the file of its family in `apis/`.

An API that the active controller decides is an `Api` with `decided_by`; brokers forward its
requests. Any other API has a method that answers it, with the declaration in front of it:
`@answers(Api(ApiKey.END_TXN, (0, 5), needs=...))`. These engines read the declarations:
`serving.py`, `forwarding.py`, `authorization/` and `quotas.py`.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import ModuleType
from typing import Any, Final, NamedTuple, Protocol, TypeAlias, TypeVar

from msgspec import Struct

from raftlog.config.node import Settings
from raftlog.core.decision import Deciding, Decision
from raftlog.core.metadata.image import MetadataImage
from raftlog.core.metadata.records import MetadataRecord
from raftlog.protocol.apis import ApiKey
from raftlog.protocol.messages import Fields
from raftlog.server.authorization.needs import Needs

ANY_VERSION: Final = (-(2**15), 2**15 - 1)
NO_VERSION: Final = (1, 0)  # No version lies between 1 and 0.


class HasImage(Protocol):
    """A MetadataFollower or a Controller."""

    @property
    def image(self) -> MetadataImage:
        """The newest committed image."""


class Listeners(enum.Flag):
    """The kinds of listeners on which an API is served."""

    BROKER = enum.auto()
    CONTROLLER = enum.auto()
    BOTH = BROKER | CONTROLLER


class Charge(enum.Enum):
    """What counts for a client's quotas."""

    # The time that the event loop works for the request. It also counts with the two below.
    TIME = enum.auto()
    PRODUCED_BYTES = enum.auto()
    FETCHED_BYTES = enum.auto()
    NOTHING = enum.auto()  # Brokers send it to each other.


# Gets the image, the request and, if it has parameters with these names, `settings`, `rng` and
# `context`: who asks, and when.
Decider: TypeAlias = Callable[..., Decision[MetadataRecord, Any] | Deciding[MetadataRecord, Any]]
Shown: TypeAlias = Callable[[MetadataImage], bool]
# Gets the image from before the request, the request and its response. Returns what must be true of
# an image that shows the change.
Visible: TypeAlias = Callable[[MetadataImage, Fields, Fields], Shown]


class Mutations(NamedTuple):
    """How many partitions a request creates or deletes, for the quota `controller_mutation_rate`
    (KIP-599).
    """

    partitions: Callable[[Any, MetadataImage, Settings], int]  # Gets one topic of the request.
    results: str  # The array of the response with a result for each topic.
    # Since this version, topics beyond the quota get an error. Older clients only have to wait.
    strict_from: int


class Repetition(NamedTuple):
    """Corrects the response to a request that was sent to two controllers, because the first one
    did not answer.

    The first controller may have made the change before it failed. The second one then returns an
    error such as TOPIC_ALREADY_EXISTS, and Kafka's brokers pass that on to the client. Here the
    client gets a success if the change was made after its request came and is exactly what it asked
    for. The change may also be that of another client with the same request.
    """

    # The topics with an error that the first attempt may have caused.
    suspects: Callable[[MetadataImage, Fields, Fields], set[str]]
    # What is true of an image that shows the state which caused these errors.
    shows: Callable[[Fields, set[str]], Shown]
    # Changes the errors of these topics to successes if they are as requested in the second image.
    correct: Callable[[set[str], MetadataImage, MetadataImage, Fields, Fields, Settings], None]


class Api(Struct, frozen=True, eq=False):
    """One API.

    Without `needs` it can't be declared, and without a handler or a decider a node does not start.
    """

    key: ApiKey
    versions: tuple[int, int]
    needs: Needs  # Permissions. OPEN if everybody may send it, or if its handler checks for itself.
    on: Listeners = Listeners.BROKER  # Controllers also serve what they decide.
    decided_by: Decider | None = None  # By the active controller: brokers forward it.
    # The field whose items succeed if nothing has to change. The controller must then prove that it
    # is still the active one.
    states: str = ""
    # The active controller answers it from its own state: brokers forward it, too.
    is_described: bool = False
    visible: Visible | None = None  # A broker answers once its own metadata shows the change.
    repeated: Repetition | None = None
    charge: Charge = Charge.TIME
    mutations: Mutations | None = None
    is_raw: bool = False  # Its handler gets the body as received, and returns the whole response.
    is_optional: bool = False  # Served only where its handler is there.
    is_advertised: bool = True
    differs: str = ""  # How the answer differs from Kafka's.

    @property
    def is_forwarded(self) -> bool:
        """True if brokers forward it to the active controller."""
        return Listeners.BROKER in self.on and (self.decided_by is not None or self.is_described)

    def is_served_on(self, listener: Listeners) -> bool:
        return listener in self.on or (listener is Listeners.CONTROLLER and self.is_forwarded)


Method = TypeVar("Method", bound=Callable[..., Any])
_DECLARED: Final = "declared_apis"  # The attribute of a method with its APIs.


def answers(*apis: Api) -> Callable[[Method], Method]:
    """Let the decorated method answer these APIs."""

    def declare(method: Method) -> Method:
        setattr(method, _DECLARED, apis)
        return method

    return declare


def handlers_of(family: object) -> Mapping[Api, Callable[..., Any]]:
    """Return the methods of an object that answer APIs."""
    methods = [
        getattr(family, name)
        for name in dir(type(family))
        if hasattr(getattr(type(family), name), _DECLARED)
    ]
    return {api: method for method in methods for api in getattr(method, _DECLARED)}


def apis_of(modules: Iterable[ModuleType]) -> Sequence[Api]:
    """Return all APIs that these modules declare, by their keys."""
    found: dict[Api, None] = {}
    for module in modules:
        for value in vars(module).values():
            if isinstance(value, Api):
                found[value] = None
            elif isinstance(value, type) and value.__module__ == module.__name__:
                found |= dict.fromkeys(
                    api for method in vars(value).values() for api in getattr(method, _DECLARED, ())
                )
    return sorted(found, key=lambda api: (api.key, api.on.value))
