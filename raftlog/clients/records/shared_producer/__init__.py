"""Sends the records of concurrent calls in shared batches, and in order. Start in publisher.py.

publisher.py        the steps of one call: find the topic, check the records, send them
lists.py            what `Admin.produce` and `aproduce` add: conversion, schemas and errors
outgoing.py         converts the items that a program gives into records
turns.py            keeps the calls of an event loop in order until their records are queued
delivery.py         the records of one call, divided by partition, and their results
queues.py           decides what each partition sends next: batches, sequence numbers, retries
shared_producer.py  the threads that send the queued records
leader_link.py      a connection to a leader, and its requests
refresher.py        the thread that keeps the metadata current
lookups.py          requests whose answers the calls share
waiting.py          lets the same steps wait in a thread or in an event loop
"""
