"""Sends the records of concurrent calls in shared batches. Start in publisher.py.

publisher.py        the steps of one call: find the topic, check the records, send them
lists.py            what `Admin.produce` and `aproduce` add: conversion, schemas and errors
shared_producer.py  a producer with its thread, and the pool of them
outgoing.py         converts the items that a program gives into records
lookups.py          requests whose answers the calls share
waiting.py          lets the same steps wait in a thread or in an event loop
"""
