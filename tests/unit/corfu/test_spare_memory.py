"""The memory limits of hosts, containers and processes."""

import pytest

from corfu.runtime.memory import spare_memory_bytes

HOST = {
    "proc/meminfo": "MemTotal:   1000 kB\nMemFree:   1 kB\nMemAvailable:   900 kB\n",
    "proc/self/cgroup": "4:memory:/docker/a\n1:cpu:/\n0::/pod/app\n",
    "proc/self/limits": "Max address space   unlimited   unlimited   bytes\n",
    "proc/self/status": "VmSize:\t   2 kB\n",
    "sys/fs/cgroup/pod/app/memory.max": "max\n",
    "sys/fs/cgroup/pod/memory.stat": "anon_thp 7\nanon 100\nfile 900\n",
    "sys/fs/cgroup/memory/memory.stat": "rss 1\ntotal_rss 200\n",
}


@pytest.mark.parametrize(
    ("files", "spare"),
    [
        ({}, 0),
        (HOST, 400 * 1024),
        (HOST | {"proc/meminfo": "MemTotal: 1000 kB\nMemAvailable: 400 kB\n"}, 0),
        (HOST | {"sys/fs/cgroup/pod/memory.max": "1000\n"}, 400),
        (HOST | {"sys/fs/cgroup/memory/memory.limit_in_bytes": "1000\n"}, 300),
        (HOST | {"proc/self/limits": "Max address space   8192   unlimited   bytes\n"}, 2048),
    ],
)
def test_spare_memory_ends_at_half_of_the_lowest_limit(tmp_path, files, spare):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert spare_memory_bytes(tmp_path) == spare
