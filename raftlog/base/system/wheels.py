"""Tells whether all packages can be installed on this system without a compiler."""

import sysconfig


def has_all_wheels() -> bool:
    """False on Linux with musl, such as Alpine.

    confluent-kafka and google-re2 have no wheels for it.
    """
    return "musl" not in (sysconfig.get_config_var("HOST_GNU_TYPE") or "")
