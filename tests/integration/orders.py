"""A shop's program, as a user of Kafka writes one: `produce NAME` or `consume NAME`, until SIGTERM.

Both print a line for each order that is through. It has no code for failures of any kind.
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
    # One write, so that the lines of all consumers stand whole in one file, in the order of time.
    os.write(sys.stdout.fileno(), json.dumps(fields).encode() + b"\n")


def produce(log, name):
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    orders, numbers = log.stream("orders"), itertools.count()
    while not stopping.is_set():
        # Every producer has orders of every customer, and several of one under way together.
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
