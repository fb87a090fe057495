"""Addresses and the login, which come from the environment, and the format of the logs."""

import logging
import os
from pathlib import Path


def client_config() -> dict[str, str]:
    """Return confluent-kafka's settings. For a login, RAFTLOG_CLIENT_CONFIG names an app.conf."""
    config = {"bootstrap.servers": os.environ.get("KAFKA_BOOTSTRAP_SERVERS", "127.0.0.1:9092")}
    if path := os.environ.get("RAFTLOG_CLIENT_CONFIG"):
        if not path.endswith(".conf"):
            raise ValueError(f"RAFTLOG_CLIENT_CONFIG must name a file like app.conf, not {path}")
        lines = Path(path).read_text(encoding="utf-8").splitlines()
        config.update(line.split("=", 1) for line in lines if line and not line.startswith("#"))
    return config


def payments_url() -> str:
    return os.environ.get("PAYMENTS_URL", "http://127.0.0.1:8001")


def start_logging() -> None:
    logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s %(name)s: %(message)s")
