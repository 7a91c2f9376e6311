"""A Kafka-style order-processing program: `produce NAME` or `consume NAME`, until SIGTERM.

Both modes print a line for each completed order. The program has no error handling.
"""

import itertools
import json
import os
import signal
import sys
import threading
import time

import corfu.sync


def say(*fields):
    # A single write keeps the lines of all consumers intact and in time order in one file.
    os.write(sys.stdout.fileno(), json.dumps(fields).encode() + b"\n")


def produce(log, name):
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    orders, numbers = log.stream("orders"), itertools.count()
    while not stopping.is_set():
        # Every producer sends orders for every customer, several of them concurrently.
        batch = [(f"customer-{n // 2 % 40}", n) for n in itertools.islice(numbers, 10)]
        sent = [orders.submit(json.dumps([name, n]).encode(), key=key.encode()) for key, n in batch]
        for (key, number), future in zip(batch, sent, strict=True):
            say(future.result(), key, name, number)
        time.sleep(0.1)


def consume(log, name):
    with log.group("billing", streams=["orders"], name=name) as member:
        signal.signal(signal.SIGTERM, lambda *_: member.stop())
        for record in member:
            time.sleep(0.002)
            say(record.position, record.key.decode(), *json.loads(record.data), name)


if __name__ == "__main__":
    with corfu.sync.connect(ordered=True) as connected:
        {"produce": produce, "consume": consume}[sys.argv[1]](connected, sys.argv[2])
