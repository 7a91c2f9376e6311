"""The exit of a program that has used obstore."""

import subprocess
import sys

import pytest

from tests.integration.s3 import use_endpoint

pytestmark = pytest.mark.more

PROGRAM = """
import asyncio, sys, time
from obstore.store import MemoryStore
from corfu.archiver.stores.s3 import open_s3

class SlowShutdown:
    def __del__(self, sleep=time.sleep):
        sleep(0.5)

async def main():
    open_s3("s3://shop")
    loop = asyncio.get_running_loop()
    wake = loop._write_to_self
    loop._write_to_self = lambda: (wake(), time.sleep(0.3))
    await MemoryStore().put_async("name", b"data")

asyncio.run(main())
sys.modules["slow_shutdown"] = SlowShutdown()
"""


def test_program_exits_normally_while_a_thread_still_delivers_the_last_result(monkeypatch):
    use_endpoint(monkeypatch, 1)
    assert subprocess.run([sys.executable, "-c", PROGRAM], timeout=60, check=False).returncode == 0
