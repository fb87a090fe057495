"""Makes an invoice of each order, with Quix Streams. Its variant is its guarantee."""

import os
import sys

from quixstreams import Application

application = Application(
    os.environ["KAFKA_BOOTSTRAP_SERVERS"],
    consumer_group="billing",
    auto_offset_reset="earliest",
    processing_guarantee=sys.argv[1],
    commit_interval=1,
)
orders = application.dataframe(application.topic("orders"))
orders.apply(lambda order: {"order": order["id"]}).to_topic(application.topic("invoices"))
application.run()
