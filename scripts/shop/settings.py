"""The addresses of other services, which come from the environment, and the format of the logs."""

import logging
import os


def bootstrap_servers() -> str:
    return os.environ.get("KAFKA_BOOTSTRAP_SERVERS", "127.0.0.1:9092")


def payments_url() -> str:
    return os.environ.get("PAYMENTS_URL", "http://127.0.0.1:8001")


def start_logging() -> None:
    logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s %(name)s: %(message)s")
