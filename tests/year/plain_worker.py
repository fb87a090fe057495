"""The obvious worker for a share group, without `raftlog.work`. The year must fail with it.

It takes more jobs than it can run within their locks, and retries failed jobs at once.
"""

from confluent_kafka import AcknowledgeType, ShareConsumer
from shop import settings
from shop.billing import send_bill
from shop.events import Order

import raftlog

config = settings.client_config()
with raftlog.Admin(config["bootstrap.servers"], client_config=config, timeout_s=120) as admin:
    admin.create_topic(
        "dlq.billing", configs={"errors.deadletterqueue.group.enable": "true"}, if_not_exists=True
    )
    admin.alter_configs(
        "group",
        "billing",
        configs={
            "errors.deadletterqueue.topic.name": "dlq.billing",
            "errors.deadletterqueue.copy.record.enable": "true",
            "share.auto.offset.reset": "earliest",
        },
    )

with ShareConsumer(
    {
        **config,
        "group.id": "billing",
        "share.acknowledgement.mode": "explicit",
    }
) as worker:
    worker.subscribe(["orders"])
    while True:
        for message in worker.poll(1):
            try:
                send_bill(Order.model_validate_json(message.value()))
                worker.acknowledge(message, AcknowledgeType.ACCEPT)
            except ConnectionError:
                worker.acknowledge(message, AcknowledgeType.RELEASE)
