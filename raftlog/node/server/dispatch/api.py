"""How an API is declared: once, in the file of its family in `apis/`.

There are two ways to declare an API:

- If the active controller decides the request, the declaration is an `Api` with `decided_by`.
  Brokers forward such requests.
- Otherwise a handler method answers it, and the declaration decorates that method:
  `@answers(Api(ApiKey.END_TXN, (0, 5), needs=...))`.

`serving.py`, `forwarding.py`, `quotas.py` and `authorization/` act on the declarations.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import ModuleType
from typing import Any, Final, NamedTuple, Protocol

from msgspec import Struct

from raftlog.base.config.node import Settings
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.node.core.decision import Deciding, Decision
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.records import MetadataRecord
from raftlog.node.server.authorization.needs import Needs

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
    """What a request is charged to the client's quotas."""

    # The time that the event loop spends on the request. It is also charged with the next two.
    TIME = enum.auto()
    PRODUCED_BYTES = enum.auto()
    FETCHED_BYTES = enum.auto()
    NOTHING = enum.auto()  # For requests that brokers send to each other.


# Decides a request on the active controller. It gets the image and the request. It also gets
# `settings`, `rng` and `context` (the client's principal and the time) if it has such parameters.
type Decider = Callable[..., Decision[MetadataRecord, Any] | Deciding[MetadataRecord, Any]]
# A predicate that is true for an image that already contains a certain change.
type Shown = Callable[[MetadataImage], bool]
# Builds that predicate from the image before the request, the request and its response.
type Visible = Callable[[MetadataImage, Fields, Fields], Shown]


class Mutations(NamedTuple):
    """How a request counts for the quota `controller_mutation_rate` (KIP-599)."""

    # Returns how many partitions are created or deleted for one topic of the request.
    partitions: Callable[[Any, MetadataImage, Settings], int]
    results: str  # The array of the response with a result for each topic.
    # Since this version, topics beyond the quota get an error. Older clients only have to wait.
    strict_from: int


class Repetition(NamedTuple):
    """How to correct the response to a request that was retried on a second controller.

    The first controller may have made the change and then failed without answering. The second one
    returns an error such as TOPIC_ALREADY_EXISTS, which Kafka's brokers pass on to the client.
    Here the client gets a success if the change was made after its request arrived and is exactly
    what it asked for. Another client with the same request may also have made that change.
    """

    # Returns the topics with an error that the first attempt may have caused.
    suspects: Callable[[MetadataImage, Fields, Fields], set[str]]
    # Returns a predicate for an image that contains the state which caused these errors.
    shows: Callable[[Fields, set[str]], Shown]
    # Gets the images from before and after the request. Changes the error of each of these topics
    # to a success if the topic is as requested in the later image.
    correct: Callable[[set[str], MetadataImage, MetadataImage, Fields, Fields, Settings], None]


class Api(Struct, frozen=True, eq=False):
    """The declaration of one API.

    `needs` has no default, so that nobody can forget the permissions. A node does not start if an
    API has neither a handler nor a decider, unless the API is optional.
    """

    key: ApiKey
    versions: tuple[int, int]  # The lowest and the highest.
    # The required permissions. OPEN if every client may send it, or if its handler checks them.
    needs: Needs
    on: Listeners = Listeners.BROKER  # Controllers also serve the APIs that brokers forward.
    decided_by: Decider | None = None  # Runs on the active controller. Brokers forward the request.
    # The request field whose items state a target, and so succeed if nothing has to change. The
    # controller then commits a no-op record, to prove that it is still the active one.
    states: str = ""
    # True if a handler on the active controller answers it. Brokers forward such requests, too.
    is_described: bool = False
    any_controller: bool = False  # True if a broker's own controller may answer it instead.
    visible: Visible | None = None  # A broker answers only once its own metadata has the change.
    repeated: Repetition | None = None
    charge: Charge = Charge.TIME
    mutations: Mutations | None = None
    is_raw: bool = False  # True if its handler gets the undecoded body, and encodes the response.
    is_optional: bool = False  # True if a node may lack its handler, and then does not serve it.
    is_advertised: bool = True
    differs: str = ""  # How the behaviour differs from Kafka's. The manual shows this text.

    @property
    def is_forwarded(self) -> bool:
        """True if brokers forward it to the active controller."""
        return Listeners.BROKER in self.on and (self.decided_by is not None or self.is_described)

    def is_served_on(self, listener: Listeners) -> bool:
        return listener in self.on or (listener is Listeners.CONTROLLER and self.is_forwarded)


_DECLARED: Final = "declared_apis"  # The attribute of a method with its APIs.


def answers[Method: Callable[..., Any]](*apis: Api) -> Callable[[Method], Method]:
    """Declare the decorated method as the handler of these APIs."""

    def declare(method: Method) -> Method:
        setattr(method, _DECLARED, apis)
        return method

    return declare


def handlers_of(family: object) -> Mapping[Api, Callable[..., Any]]:
    """Return the handler methods of an object, by the APIs that they answer."""
    methods = [
        getattr(family, name)
        for name in dir(type(family))
        if hasattr(getattr(type(family), name), _DECLARED)
    ]
    return {api: method for method in methods for api in getattr(method, _DECLARED)}


def apis_of(modules: Iterable[ModuleType]) -> Sequence[Api]:
    """Return all APIs that these modules declare, sorted by their keys."""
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
