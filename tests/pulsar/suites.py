"""Runs the tests of Pulsar's Python or Go client, unchanged, each in a process of its own.

    python -m tests.pulsar.suites python
    python -m tests.pulsar.suites go TestReaderSeek TestConsumerAck --jobs 1
    python -m tests.pulsar.suites go --server 'bin/pulsar standalone' --all

The tests connect to localhost:6650 and localhost:8080. Each job therefore runs in a private network
namespace with a server of its own, and can reach nothing else. That needs `unshare` and `ip`.
Exit status 1: a test failed without a reason in left_out.toml, or --evict-every evicted nothing.
"""

# ruff: noqa: T201 - a command.

import argparse
import ast
import http.client
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import asdict
from pathlib import Path

from corfu.tools.cli.local.processes import terminate_with_parent
from tests.kafka import downloads, eviction
from tests.kafka.suites import Case, run

START_S_MAX = 300
TIMED_RETRIES = 4
"""How often a test is repeated that a busy machine can fail."""

PYTHON_FILES = ("pulsar", "reader", "table_view", "schema", "asyncio")
UNITTEST = "import os, unittest as u; os._exit(not u.main(None, exit=False).result.wasSuccessful())"
"""Skips the cleanup at exit, during which the client's threads sometimes abort the process."""
GO_FILES = (
    *("consumer", "producer", "reader", "message_chunking", "schema", "table_view"),
    *("consumer_multitopic", "consumer_regex", "consumer_zero_queue"),
)
MESSAGE_BYTES_MAX = {"python": 5 << 20, "go": 1 << 20}
"""The limits of the servers for which the suites were written."""

LEFT_OUT = tomllib.loads(Path(__file__).with_name("left_out.toml").read_text())


def python_cases():
    folder, packages = downloads.pulsar_python_suite()
    environment = {"PYTHONPATH": str(packages.resolve())}
    for module in (f"{name}_test" for name in PYTHON_FILES):
        body = ast.parse((folder / f"{module}.py").read_text()).body
        for class_ in (each for each in body if isinstance(each, ast.ClassDef)):
            for method in dict.fromkeys(getattr(each, "name", "") for each in class_.body):
                if method.startswith("test"):
                    command = [sys.executable, "-uc", UNITTEST, f"{module}.{class_.name}.{method}"]
                    name = f"{module.removesuffix('_test')}.{method}"
                    yield Case(name, command, environment, r"(?m)^OK$", str(folder))


def go_cases():
    program, folder = downloads.pulsar_go_suite()
    for file in GO_FILES:
        for name in re.findall(r"(?m)^func (Test\w+)\(", (folder / f"{file}_test.go").read_text()):
            command = [str(program.resolve()), "-test.v", "-test.run", f"^{name}$"]
            yield Case(name, command, {}, f"--- PASS: {name} ", str(folder))


SUITES = {"python": python_cases, "go": go_cases}


def gateway_command(suite, data):
    """Return the command that runs a small cluster and a gateway."""
    corfu = [sys.executable, "-m", "corfu.tools"]
    shape = "--sequencers", "1", "--chains", "1", "--copies", "1", "--sync", "os"
    gateway = "gateway", "pulsar", "--max-message-bytes", str(MESSAGE_BYTES_MAX[suite])
    return [*corfu, "dev", "--data", data, *shape, "--", *corfu, *gateway]


def admin_status(method, path, body=None):
    """Return the status of an admin request to this namespace's server; None if it is down."""
    with closing(http.client.HTTPConnection("127.0.0.1", 8080, timeout=30)) as connection:
        with suppress(OSError):
            connection.request(method, path, body, {"Content-Type": "application/json"})
            return connection.getresponse().status
        return None


@contextmanager
def running_server(command, log):
    with log.open("w") as output:
        options = {"stdout": output, "stderr": output, "preexec_fn": terminate_with_parent()}
        server = subprocess.Popen(command, stdin=subprocess.DEVNULL, **options)
    try:
        give_up = time.monotonic() + START_S_MAX
        while admin_status("GET", "/admin/v2/namespaces/public/default/topics") != 200:
            if server.poll() is not None or time.monotonic() > give_up:
                sys.exit(f"the server did not start: see {log}")
            time.sleep(0.3)
        # The Python suite expects this namespace.
        admin_status("PUT", "/admin/v2/namespaces/public/default-2", "{}")
        # Some of its tests rely on an earlier one to create this topic, which another job may run.
        topic = "persistent/public/default/partitioned_topic_name_test"
        admin_status("PUT", f"/admin/v2/{topic}/partitions", "3")
        yield server
    finally:
        server.terminate()
        server.wait()


def run_job(options):
    """Start a server in this network namespace, and run the tests that no other job has taken."""
    subprocess.check_call(["ip", "link", "set", "lo", "up"])
    logs, log = options.logs, options.logs / f"server-{options.job}.log"
    with ExitStack() as stack:
        data = stack.enter_context(tempfile.TemporaryDirectory(prefix="corfu-pulsar-"))
        command = shlex.split(options.server) or gateway_command(options.suite, data)
        server = stack.enter_context(running_server(command, log))
        if options.evict_every is not None:
            cluster = json.loads(Path(data, "cluster.json").read_text())["cluster"]
            stack.enter_context(eviction.evicting(cluster, options.evict_every))
        for case in (Case(**each) for each in json.loads((logs / "cases.json").read_text())):
            result_file = logs / f"{case.name}.result"
            try:
                result_file.touch(exist_ok=False)
            except FileExistsError:
                continue
            (result, seconds), reason = run(case, logs, options.timeout), ""
            retries = TIMED_RETRIES if case.name in LEFT_OUT[options.suite].get("timed", ()) else 0
            while result == "FAILED" and retries:
                retries -= 1
                result, seconds = run(case, logs, options.timeout)
            if result == "FAILED" and case.name in (known := LEFT_OUT[options.suite]["fails"]):
                result, reason = "left out", f": {known[case.name]}"
            result_file.write_text(result)
            print(f"{result:8} {seconds:4.0f} s  {case.name}{reason}", flush=True)
            if server.poll() is not None:
                sys.exit(f"the server has exited: see {log}")
    if not options.server and "Traceback" in log.read_text():
        sys.exit(f"the gateway has logged an exception: see {log}")


def chosen_cases(options):
    reasons = LEFT_OUT[options.suite]
    for case in SUITES[options.suite]():
        is_chosen = not options.names or any(re.fullmatch(n, case.name) for n in options.names)
        is_known_failure = case.name in reasons["fails"] and not (options.all or options.names)
        if is_chosen and not is_known_failure and case.name not in reasons["excluded"]:
            yield case


def run_all(options):
    if not (cases := list(chosen_cases(options))):
        sys.exit(f"no test of the {options.suite} suite matches {' or '.join(options.names)}")
    for old in options.logs.glob("*.result"):
        old.unlink()
    (options.logs / "cases.json").write_text(json.dumps([asdict(case) for case in cases]))
    unshare = ["unshare", "--net", *(["--map-root-user"] if os.geteuid() else [])]
    command = [*unshare, sys.executable, "-m", __spec__.name, *sys.argv[1:], "--logs", options.logs]
    jobs = [
        subprocess.Popen([*command, "--job", str(job)], preexec_fn=terminate_with_parent())
        for job in range(1, min(options.jobs, len(cases)) + 1)
    ]
    statuses = [job.wait() for job in jobs]
    counts = Counter(file.read_text() or "FAILED" for file in options.logs.glob("*.result"))
    print(*(f"{n} {result}" for result, n in counts.items()), f"output in {options.logs}", sep=", ")
    return int(any(statuses) or counts["FAILED"] > 0)


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("suite", choices=SUITES)
    add("names", nargs="*", help="only the tests whose whole names match these expressions")
    add("--all", action="store_true", help="also run the tests that fail against the gateway")
    add("--server", default="", help="a command that runs Pulsar (default: a cluster and gateway)")
    add("--jobs", type=int, default=3, help="servers, each with one test at a time (default: 3)")
    add("--timeout", type=int, default=180, help="seconds for each test (default: 180)")
    add("--logs", type=Path, help="a folder for the tests' output (default: a new one)")
    add("--job", help=argparse.SUPPRESS)
    eviction.add_option(parser)
    options = parser.parse_args()
    if options.evict_every is not None and options.server:
        parser.error("--evict-every needs the gateway: omit --server")
    options.logs = Path(options.logs or tempfile.mkdtemp(prefix="corfu-suite-")).resolve()
    options.logs.mkdir(parents=True, exist_ok=True)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda received, _frame: sys.exit(128 + received))
    return run_job(options) if options.job else run_all(options)


if __name__ == "__main__":
    sys.exit(main())
