"""The base of the reports that a broker returns as JSON in a read-only config."""

from typing import Final, Self

import msgspec

BYTES_MAX: Final = 32_767  # The longest string in Kafka's protocol.


class JsonReport(msgspec.Struct, frozen=True):
    """A report. Each subclass has a method `format`, which returns its JSON."""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the JSON that `format` returns. Raises ValueError."""
        try:
            return msgspec.json.decode(text, type=cls)
        except msgspec.DecodeError as error:
            raise ValueError(str(error)) from None
