"""`raftlog certificates`: issue and renew the certificate of a node.

It is for clusters that were created with --secure. The cluster need not be running.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from ...command import CommandSession, command
from ...terminal.output import print_json, print_text, print_warning

app = typer.Typer(help="Issue and renew the certificates of nodes.", no_args_is_help=True)


@command(app, "issue", "certificates issue -c /srv/raftlog/server.properties", is_local=True)
def issue(
    session: CommandSession,
    config: Annotated[
        Path, typer.Option("--config", "-c", metavar="FILE", help="The node's .properties file.")
    ],
    hosts: Annotated[
        list[str] | None,
        typer.Option(
            "--host", metavar="HOST", help="One more name or address of the node. Can be repeated."
        ),
    ] = None,
    only_these: Annotated[
        bool,
        typer.Option(
            "--drop-old-names", help="Leave out the names that only the present certificate has."
        ),
    ] = False,
    key: Annotated[
        Path | None,
        typer.Option(
            "--authority-key",
            metavar="FILE",
            help="The cluster's ca.key. Default: the one beside the node's ca.pem.",
        ),
    ] = None,
    renew: Annotated[
        bool,
        typer.Option(
            "--renew-authority",
            help="Also extend the authority in the node's ca.pem. It keeps its key.",
        ),
    ] = False,
) -> None:
    """Give a node a new key and certificate.

    The certificate is valid for the names and addresses in the node's settings and in its current
    certificate.

    Run this to renew a certificate, and after you have changed the address of a node. A running
    node uses the new one at once.
    """
    from raftlog.ops.local.security.certificates import issue_node_certificate

    issued = issue_node_certificate(
        config,
        hosts=hosts or (),
        drop_old_names=only_these,
        authority_key=key,
        renew_authority=renew,
        warn=print_warning,
    )
    if session.as_json:
        print_json(
            {
                "node_id": issued.node_id,
                "certificate": str(issued.path),
                "hosts": issued.hosts,
                "valid_days": issued.valid_days,
            }
        )
    else:
        print_text(
            f"wrote {issued.path}; it is valid for {', '.join(issued.hosts)}, "
            f"for {issued.valid_days} days"
        )
        if renew:
            print_text(
                f"renewed the authority in {issued.authority_path}; do this on each node, "
                "and give this file to the clients"
            )
    for flaw in issued.flaws:
        print_warning(flaw)
