"""Metrics that clients push to the broker (KIP-714).

instances.py   the clients, their subscriptions and their last metrics
"""
