"""The option with which `up`, `status` and `down` find their cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Final

import typer

DirectoryOption = Annotated[
    Path,
    typer.Option(
        "--dir", "-d", help="The directory of the cluster's configuration, data and logs."
    ),
]
NODES_MAX: Final = 32
