"""The broker's membership in the cluster, and its requests to the controller.

lifecycle.py            registration, heartbeats and controlled shutdown. Start here
controller_channel.py   sends requests to the active controller
broker_channels.py      sends requests to other brokers
metadata.py             holds the current metadata image, and publishes it to the other components
metadata_fetcher.py     fetches the metadata log from the quorum, on a broker-only node
dynamic_settings.py     the settings that can change while the node runs
listener_watch.py       keeps the broker fenced while it lacks the listener of its peers
producer_ids.py         gets producer ids from the controller, in blocks
producer_churn.py       counts the producer ids that each client takes
own_topics.py           the internal topics, and the settings with which each is created
auto_topics.py          creates topics on first use
first_brokers.py        delays the first topic while the brokers of a new cluster register
internal_replicas.py    adds replicas to the internal topics when the cluster grows
"""
