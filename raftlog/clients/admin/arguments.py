"""The kinds of arguments that `Admin`'s methods share, and their checks.

Each check raises InvalidArgument.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Final

from raftlog.base.ids import TopicPartition
from raftlog.base.text.display import iso_time
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument, Refused
from raftlog.clients.connection.time_arguments import parse_duration, parse_timestamp

from .checked_calls import plain_integer
from .queries.configs import value_of
from .queries.partitions import PATTERN_CHARACTERS, Choice, find_partitions, parse_choice

type Names = str | Iterable[str]  # One name, or several.
# Such as "orders", "orders:0,2-4", "log*" or ("orders", 0).
type Partitions = str | tuple[str, int] | Iterable[str | tuple[str, int]]
type ConfigValue = str | float | timedelta | list[str] | tuple[str, ...]
# A number is in milliseconds. A string has its unit, such as "30s".
Duration = int | str | timedelta
type OnError[Key] = Callable[[Key, ClientError], object]

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
MILLISECOND: Final = timedelta(milliseconds=1)
STRING_BYTES_MAX: Final = 0x7FFF  # A broker closes the connection if a request has a longer one.


def one_name(name: object, what: str) -> str:
    """Return the name if it is a string that Kafka's protocol can carry."""
    if not isinstance(name, str):
        raise InvalidArgument(f"the {what} must be a string, not {name!r}")
    if not is_sendable(name):
        raise InvalidArgument(
            f"the {what} {name[:40]!r} is not valid Unicode, "
            f"or is longer than {STRING_BYTES_MAX:,} bytes"
        )
    return name


def names_of(names: Names, what: str) -> list[str]:
    """Return each name once, in the given order. A string is one name."""
    if isinstance(names, Mapping):  # Its values would be ignored.
        raise InvalidArgument(f"give each {what} as a string in a list, not in a mapping")
    if isinstance(names, str | bytes) or not isinstance(names, Iterable):
        return [one_name(names, what)]
    return list(dict.fromkeys(one_name(name, what) for name in names))


def whole_number(value: object, what: str, *, minimum: int) -> int:
    """Return the value if it is an integer that is large enough."""
    value = plain_integer(value)
    if isinstance(value, bool) or not isinstance(value, int) or value < minimum:
        raise InvalidArgument(f"{what} must be a whole number of at least {minimum}, not {value!r}")
    return value


def partition_of(value: object) -> TopicPartition:
    """Return the partition of a pair of a topic and a number."""
    if not (isinstance(value, tuple) and len(value) == 2):
        raise InvalidArgument(f"{value!r} is not a partition such as ('orders', 0)")
    topic, number = value
    return TopicPartition(
        one_name(topic, "topic"), whole_number(number, "the number of a partition", minimum=0)
    )


def choose(
    brokers: Brokers, partitions: Partitions | None, *, internal: bool = False
) -> list[TopicPartition]:
    """Look up the partitions in the cluster, and return them sorted.

    None is all partitions, and an empty list is none. Raises NotFound.
    """
    if partitions is None:
        return find_partitions(brokers, (), internal=internal)
    choices = choices_of(partitions)
    return find_partitions(brokers, choices, internal=internal) if choices else []


def choices_of(partitions: Partitions) -> list[Choice]:
    """Return the choices for one topic, pattern or partition, or for several."""
    # {"orders": [0]} would choose the whole topic.
    if isinstance(partitions, Mapping) and any(isinstance(key, str) for key in partitions):
        raise InvalidArgument(
            "give partitions as a list such as ['orders:0,2', ('audit', 0)], "
            "not as a mapping of topics"
        )
    # A tuple is one partition if its second item is a number. Otherwise it is a list of choices.
    is_pair = (
        isinstance(partitions, tuple)
        and len(partitions) == 2
        and isinstance(plain_integer(partitions[1]), int)
    )
    items = (
        [partitions]
        if is_pair or isinstance(partitions, str | bytes) or not isinstance(partitions, Iterable)
        else partitions
    )

    choices = []
    numbers: dict[str, list[int]] = {}
    for item in items:
        if isinstance(item, str):
            choices.append(parse_choice(item))
        else:
            topic, number = partition_of(item)
            if not PATTERN_CHARACTERS.isdisjoint(topic):
                raise InvalidArgument(
                    f"{item!r} is not one partition; write a pattern as a string, such as 'log*:0'"
                )
            numbers.setdefault(topic, []).append(number)
    return choices + [Choice(topic, tuple(chosen)) for topic, chosen in numbers.items()]


def config_texts(configs: Mapping[str, ConfigValue] | None) -> dict[str, str]:
    """Return the values of configs as the strings that Kafka expects.

    `7d` becomes milliseconds, True becomes `true`, and a list is joined with commas.
    """
    if not isinstance(configs, Mapping | None):
        raise InvalidArgument(
            f"configs must be a mapping of names to values, not {type(configs).__name__}"
        )
    texts = {
        one_name(name, "name of a config"): _config_text(name, plain_integer(value))
        for name, value in (configs or {}).items()
    }
    for name, text in texts.items():
        if not is_sendable(text):  # The message must not show the value, which may be a password.
            raise InvalidArgument(
                f"{name}: the value is not valid Unicode, "
                f"or is longer than {STRING_BYTES_MAX:,} bytes"
            )
    return texts


def is_sendable(text: str) -> bool:
    """True if the text is valid Unicode, and short enough for Kafka's protocol."""
    encoded = text.encode(errors="replace")
    return len(encoded) <= STRING_BYTES_MAX and encoded.decode() == text


def _config_text(name: str, value: object) -> str:
    match value:
        case bool():
            return str(value).lower()
        case int() | float():
            return str(int(value) if isinstance(value, float) and value.is_integer() else value)
        case str():
            return value_of(name, value)
        case timedelta() if value >= timedelta(0):
            return value_of(name, f"{value // MILLISECOND}ms")
        case list() | tuple() if all(
            isinstance(plain_integer(item), str | int | float) for item in value
        ):
            return ",".join(str(plain_integer(item)) for item in value)
    raise InvalidArgument(
        f"{name}: {value!r} is not a string, a number, a boolean, a duration or a list"
    )


def milliseconds_of(duration: Duration, what: str, *, minimum: int = 0) -> int:
    """Return the milliseconds of a duration."""
    if isinstance(duration, str):
        duration = parse_duration(duration, what)
    duration_ms = whole_number(
        duration // MILLISECOND if isinstance(duration, timedelta) else duration,
        what,
        minimum=minimum,
    )
    if duration_ms >= 2**63:
        raise InvalidArgument(f"{what} is too long: {duration_ms}")
    return duration_ms


def timestamp_of(when: datetime | timedelta | str | int, what: str) -> int:
    """Return a time in milliseconds since 1970.

    `when` is a datetime with a time zone, a timedelta for that long ago, a string such as `-10m`,
    or a number of milliseconds.
    """
    if isinstance(when, timedelta):
        if when < timedelta(0):
            raise InvalidArgument(
                f"{what} is a negative timedelta; a positive one means that long ago"
            )
        now_ms = time.time_ns() // 1_000_000
        return max(0, now_ms - when // MILLISECOND)
    if not isinstance(when, datetime):
        if not isinstance(when, str):
            whole_number(when, f"{what} in milliseconds", minimum=0)
        return parse_timestamp(str(when), what)
    if when.utcoffset() is None or when < EPOCH:
        raise InvalidArgument(f"{what} {when} must have a time zone, and must not be before 1970")
    return (when - EPOCH) // MILLISECOND


def past_timestamp(when: datetime | timedelta | str | int, what: str, *, instead: str) -> int:
    """Like `timestamp_of`, for a deletion.

    Refuses a number in the future: it would delete all records, and may be in another unit.
    """
    time_ms = timestamp_of(when, what)
    if str(when).isdecimal() and time_ms > time.time_ns() // 1_000_000:
        raise InvalidArgument(
            f"{what} {when} is in the future ({iso_time(time_ms)}), "
            f"so it would delete all records; {instead} does that"
        )
    return time_ms


def successes[Key, Result](
    outcomes: Mapping[Key, Result | ClientError],
    on_error: OnError[Key] | None,
    *,
    subject: str = "{}",
) -> dict[Key, Result]:
    """Return the outcomes that are not errors, and pass the errors to `on_error`.

    Without `on_error`, raise the first error. Its message then begins with `subject`, in which `{}`
    stands for the key.
    """
    for key, outcome in outcomes.items():
        if isinstance(outcome, ClientError):
            if on_error is None:
                message = about(subject.format(key), outcome)
                if isinstance(outcome, Refused):
                    raise Refused(outcome.code, message)
                raise type(outcome)(message)
            on_error(key, outcome)
    return {
        key: outcome for key, outcome in outcomes.items() if not isinstance(outcome, ClientError)
    }


def about(subject: str, problem: object) -> str:
    """Return the message of an error, beginning with the name of what failed."""
    return str(problem) if str(problem).startswith(f"{subject}: ") else f"{subject}: {problem}"
