"""Runs the test suite of franz-go or librdkafka, unchanged, each test in a process of its own.

    corfu dev --gateways 3 -- python -m tests.kafka.suites kgo
    corfu dev --gateways 3 -- python -m tests.kafka.suites librdkafka --evict-every 3
    python -m tests.kafka.suites librdkafka 0030 0081 --protocol consumer --brokers 127.0.0.1:9092

The suites expect three brokers, and 4 partitions for a topic that is made by its first use.
librdkafka skips 0098, its test of consumers of transactions, unless it is built with RapidJSON.
Its 0045 with --no-auto-create expects eager rebalances, so it fails with --protocol consumer.
On a busy machine, 0113/v_commit_during_rebalance may get REBALANCE_IN_PROGRESS; run it again.
Exit status 1: a test failed without a reason in left_out.toml, or --evict-every evicted nothing.
"""

# ruff: noqa: T201 - a command.

import argparse
import os
import re
import shlex
import subprocess
import sys
import tempfile
import time
import tomllib
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from tests.kafka import downloads, eviction

TEST_S_MAX = 900

BY_PARTS = ("0081", "0103", "0113")
"""Long librdkafka tests that stop at their first failure, so each part runs separately."""

SCRIPTS = {
    "kafka-topics.sh": "org.apache.kafka.tools.TopicCommand",
    "kafka-acls.sh": "org.apache.kafka.tools.AclCommand",
    "kafka-configs.sh": "kafka.admin.ConfigCommand",
    "kafka-run-class.sh": "",
}
"""Kafka's tools that librdkafka's tests call."""


@dataclass(frozen=True)
class Case:
    name: str
    command: list
    environment: dict
    passed: str
    """Text in the output that indicates that the test passed and was not skipped."""
    folder: Path | None = None


def kgo_cases(options):
    program, sources = downloads.kgo_suite()
    environment = {"KGO_SEEDS": options.brokers, "KGO_TEST_RECORDS": str(options.records)}
    for name in subprocess.check_output([program, "-test.list", "^Test"], text=True).split():
        command = [program, "-test.v", "-test.run", f"^{name}$"]
        yield Case(name, command, environment, f"--- PASS: {name} ", sources)


def librdkafka_cases(options):
    """Yield the tests that need a broker."""
    folder = downloads.librdkafka_suite()
    environment = _librdkafka_environment(folder, options)
    scenario = "default" if options.auto_create else "noautocreate"
    command = ["./test-runner", "-L", "-s", scenario]
    table = (folder / "test.c").read_text().partition("struct test tests[] =")[2]
    numbers = {
        row[:4]
        for row in table.partition("{NULL}")[0].split("_TEST(")[1:]
        if not re.search("TEST_F_(LOCAL|MANUAL)", row)
        and ("noautocreate" not in row) == options.auto_create
    }
    for number in sorted(numbers):
        chosen = {**environment, "TESTS": number}
        if number not in BY_PARTS:
            yield Case(number, command, chosen, rf"Test {number}\w+ PASSED", folder)
            continue
        (source,) = folder.glob(f"{number}-*.c*")
        for part in _parts(source.read_text()):
            only = {**chosen, "SUBTESTS": f"{part}:"}
            yield Case(f"{number}/{part}", command, only, rf"{part}:\d+.*: PASS", folder)


def _parts(source):
    """Yield the functions of a test that can be chosen by name."""
    for function in source.split("\n}\n"):
        if "SUB_TEST" in function:
            yield re.findall(r"\bvoid\s+(\w+)\(", function.partition("SUB_TEST")[0])[-1]


def _librdkafka_environment(folder, options):
    settings = options.logs / "test.conf"
    settings.write_text(f"bootstrap.servers={options.brokers}\n")
    (options.logs / "bin").mkdir(exist_ok=True)
    for name, main_class in SCRIPTS.items():
        java = shlex.join([*downloads.JAVA, "-cp", f"{downloads.kafka_jars()}:{folder}/java"])
        script = options.logs / "bin" / name
        script.write_text(f'#!/bin/sh\nexec {java} {main_class} "$@"\n')
        script.chmod(0o755)
    return {
        "LD_LIBRARY_PATH": f"{folder}/../src:{folder}/../src-cpp",
        "RDKAFKA_TEST_CONF": str(settings),
        "TEST_CONSUMER_GROUP_PROTOCOL": options.protocol,
        "TEST_KAFKA_VERSION": downloads.KAFKA,
        "KAFKA_PATH": str(options.logs),
        "KAFKA_JARS": str(Path(downloads.kafka_jars()).parent),
        "BROKERS": options.brokers,
        # The suite's own switch for shared machines: some bounds on time only warn.
        "CI": "true",
    }


def run(case, logs, limit_s=TEST_S_MAX):
    """Return "passed", "skipped" or "FAILED", and the seconds it took."""
    began = time.monotonic()
    log = logs / f"{case.name.replace('/', '-')}.log"
    with log.open("w") as output:
        status = subprocess.call(
            ["timeout", "--foreground", "--signal=KILL", str(limit_s), *case.command],
            cwd=case.folder,
            env={**os.environ, **case.environment},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
    said = re.sub(r"\x1b\[\d+m", "", log.read_text(errors="replace"))
    # librdkafka exits with 0 if a test that it considers flaky fails.
    if status or re.search(r"Test \w+ FAILED|TEST FAILURE", said):
        return "FAILED", time.monotonic() - began
    return "passed" if re.search(case.passed, said) else "skipped", time.monotonic() - began


SUITES = {"kgo": kgo_cases, "librdkafka": librdkafka_cases}


def run_all(options):
    cases = [c for c in SUITES[options.suite](options) if c.name.startswith(tuple(options.names))]
    if not cases:
        sys.exit(f"no test of {options.suite} begins with {' or '.join(options.names)}")
    reasons = tomllib.loads(Path(__file__).with_name("left_out.toml").read_text())[options.suite]
    counts = Counter()
    pool = ThreadPoolExecutor(options.jobs)
    with ExitStack() as stack:
        if options.evict_every is not None:
            stack.enter_context(eviction.evicting(os.environ["CORFU_CLUSTER"], options.evict_every))
        stack.callback(pool.shutdown, cancel_futures=True)
        names = {pool.submit(run, case, options.logs): case.name for case in cases}
        for done in as_completed(names):
            name, (result, seconds), reason = names[done], done.result(), ""
            if result == "FAILED" and name in reasons:
                result, reason = "left out", f": {reasons[name]}"
            counts[result] += 1
            print(f"{result:8} {seconds:4.0f} s  {name}{reason}", flush=True)
        totals = (f"{n} {result}" for result, n in counts.items())
        print(*totals, f"output in {options.logs}", sep=", ")
    return int(counts["FAILED"] > 0)


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("suite", choices=SUITES)
    add("names", nargs="*", default=[""], help="only the tests whose names begin so")
    brokers = os.environ.get("KAFKA_BOOTSTRAP_SERVERS")
    add("--brokers", default=brokers, required=not brokers, help="default: those of `corfu dev`")
    add("--jobs", type=int, default=5, help="tests at a time (default: 5)")
    add("--logs", type=Path, help="a folder for the tests' output (default: a new one)")
    add("--records", type=int, default=500_000, help="kgo: records in its long tests")
    add(
        "--protocol", choices=("classic", "consumer"), default="classic", help="librdkafka's groups"
    )
    add(
        "--no-auto-create",
        dest="auto_create",
        action="store_false",
        help="librdkafka: the tests for brokers that make no topic by its first use",
    )
    eviction.add_option(parser)
    options = parser.parse_args()
    if options.evict_every is not None and "CORFU_CLUSTER" not in os.environ:
        parser.error("--evict-every needs the gateways' cluster: set CORFU_CLUSTER")
    options.logs = Path(options.logs or tempfile.mkdtemp(prefix="corfu-suite-")).resolve()
    options.logs.mkdir(parents=True, exist_ok=True)
    return run_all(options)


if __name__ == "__main__":
    sys.exit(main())
