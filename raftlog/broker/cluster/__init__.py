"""The broker's place in the cluster.

lifecycle.py            registration, heartbeats, controlled shutdown: start here
controller_channel.py   sends requests to the active controller
metadata.py             the current cluster image, published to the other parts; metadata_fetcher.py
                        reads it from the quorum
dynamic_settings.py     settings that change while the node runs
producer_ids.py         producer ids, taken in blocks from the controller
auto_topics.py          creates topics on first use; internal_replicas.py adds replicas to internal
                        topics
own_topics.py           the internal topics, and how each is created
"""
