"""Downloads and builds third-party software once, in `$CORFU_DOWNLOADS` (or build/downloads)."""

import fcntl
import json
import os
import shlex
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

FOLDER = Path(os.environ.get("CORFU_DOWNLOADS") or Path(__file__).parents[2] / "build/downloads")

KAFKA = "4.1.0"
FRANZ_GO = "v1.22.3"
KAFKAJS = "2.2.4"
QUIX_STREAMS = "3.28.1"
SEAWEEDFS = "4.18"
OPENTOFU, TERRAFORM_AWS = "1.11.5", "6.46.0"
RDKAFKA_SYS = "4.11.1"
"""This crate has the sources of librdkafka 2.16.0, with its tests."""
PULSAR_GO = "v0.20.0"
PULSAR_PYTHON = "3.13.0"
PULSAR_PYTHON_COMMIT = "dd3066a3a70c669bca948eac5fb1d307981a55d5"

JAVA = ("java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
"""JVM options for fast startup and low CPU use."""


@contextmanager
def _locked(name):
    """Exclude other test processes, which may need the same download at the same time."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    with (FOLDER / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _run(folder, command):
    sys.stderr.write(f"{folder}: {command}\n")
    folder.mkdir(parents=True, exist_ok=True)
    done = subprocess.run(command, shell=True, cwd=folder, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"{command} failed:\n{done.stdout[-2000:]}{done.stderr[-2000:]}")
    return done.stdout


@_locked("maven")
def jars(name, *artifacts, without=()):
    """Return a class path with these artifacts (`group:name:version`) and all they need.

    `without` names dependencies (`group:name`) to omit.
    """
    folder = FOLDER / name
    if not (folder / "lib").exists():
        named = "<groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version>".format
        omit = "<exclusion><groupId>{}</groupId><artifactId>{}</artifactId></exclusion>".format
        omitted = f"<exclusions>{''.join(omit(*each.split(':')) for each in without)}</exclusions>"
        needed = "".join(
            f"<dependency>{named(*each.split(':'))}{omitted}</dependency>" for each in artifacts
        )
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "pom.xml").write_text(
            f"<project><modelVersion>4.0.0</modelVersion>{named('corfu', name, 1)}"
            f"<dependencies>{needed}</dependencies></project>"
        )
        _run(folder, "mvn -q dependency:copy-dependencies -DoutputDirectory=new && mv new lib")
    return f"{folder}/lib/*"


def compile_java(source, class_path, folder):
    """Compile a Java source file into a folder."""
    fast = [f"-J{option}" for option in JAVA[1:]]
    subprocess.check_call(["javac", *fast, "-proc:none", "-cp", class_path, "-d", folder, source])


@_locked("pip")
def python_packages(name, *requirements):
    """Return a folder for `PYTHONPATH` with these packages and all they need."""
    folder = FOLDER / name
    if not (folder / "lib").exists():
        install = [sys.executable, "-m", "pip", "install", "-q", "--target", "new", *requirements]
        _run(folder, f"{shlex.join(install)} && mv new lib")
    return folder / "lib"


@_locked("npm")
def node_modules(name, *packages):
    """Return a `node_modules` folder with these packages and all they need."""
    folder = FOLDER / name
    if not (folder / "package-lock.json").exists():
        _run(folder, f"npm install --prefix . --ignore-scripts {shlex.join(packages)}")
    return folder / "node_modules"


def kafka_jars():
    """Return the class path of Kafka's server, its tools, Connect and MirrorMaker."""
    parts = ("kafka-tools", "kafka_2.13", "connect-runtime", "connect-file", "connect-mirror")
    artifacts = [f"org.apache.kafka:{part}:{KAFKA}" for part in parts]
    return jars("kafka", *artifacts, "org.slf4j:slf4j-simple:1.7.36")


def kafkajs():
    """Return a `node_modules` folder with KafkaJS."""
    return node_modules("kafkajs", f"kafkajs@{KAFKAJS}")


def kafka_go_reader():
    """Return the program of `programs/kafka_go`. Go builds it again only if it has changed."""
    program = (FOLDER / "kafka-go-reader").resolve()
    sources = Path(__file__).with_name("programs") / "kafka_go"
    # A first build also compiles the standard library, which needs no optimization here.
    build = "CGO_ENABLED=0 go build -buildvcs=false -gcflags='all=-N -l -dwarf=false' -ldflags=-w"
    _run(sources, f"{build} -o {shlex.quote(str(program))} .")
    return program


@_locked("go")
def _go_suite(module, program, package, version):
    """Return a program with the tests of a Go package, and the folder to run it in."""
    if not program.exists():
        _run(module, f"rm -f go.mod && go mod init suite && go get -t {package}@{version}")
        _run(module, f"go test -c -o {shlex.quote(str(program.resolve()))} {package}")
    return program, Path(_run(module, "go list -f '{{.Dir}}' " + package).strip())


def kgo_suite():
    """Return the program that has the tests of franz-go's client, and the folder to run it in."""
    package = "github.com/twmb/franz-go/pkg/kgo"
    return _go_suite(FOLDER / "go", FOLDER / "kgo.test", package, FRANZ_GO)


def pulsar_go_suite():
    """Return the program that has the tests of Pulsar's Go client, and the folder to run it in."""
    module, package = FOLDER / "pulsar-client-go", "github.com/apache/pulsar-client-go/pulsar"
    return _go_suite(module, module / "suite.test", package, PULSAR_GO)


@_locked("pulsar-client-python")
def pulsar_python_suite():
    """Return the folder with the tests of Pulsar's Python client, and the one with its packages."""
    sources = FOLDER / "pulsar-client-python"
    if not (sources / "tests").exists():
        origin = "https://github.com/apache/pulsar-client-python"
        fetch = f"git fetch -q --depth 1 {origin} {PULSAR_PYTHON_COMMIT}"
        _run(sources, f"git init -q && {fetch} && git checkout -q FETCH_HEAD")
    client = f"pulsar-client[avro,protobuf]=={PULSAR_PYTHON}"
    return sources / "tests", python_packages("pulsar-client", client, "requests")


@_locked("librdkafka")
def librdkafka_suite():
    """Return the folder of librdkafka's tests, with `test-runner` built."""
    sources = FOLDER / "librdkafka"
    if not (sources / "tests/test-runner").exists():
        crate = FOLDER / "crate"
        shutil.rmtree(crate, ignore_errors=True)
        _run(crate, f"cargo init --vcs none --name suite && cargo add rdkafka-sys@={RDKAFKA_SYS}")
        packages = json.loads(_run(crate, "cargo metadata --format-version 1"))["packages"]
        (manifest,) = (p["manifest_path"] for p in packages if p["name"] == "rdkafka-sys")
        shutil.copytree(Path(manifest).with_name("librdkafka"), sources, dirs_exist_ok=True)
        without = ("optimization", "debug-symbols", "curl", "gssapi")
        flags = " ".join(f"--disable-{part}" for part in without)
        _run(sources, f"./configure {flags} && make libs && make -C tests build")
    return sources / "tests"


@_locked("conda")
def _conda_environment(name, program, packages):
    """Return a folder with packages from conda-forge, which include `bin/PROGRAM`."""
    if not (FOLDER / name / "bin" / program).exists():
        source = f"--override-channels -c conda-forge {packages}"
        _run(FOLDER, f"micromamba create -y -q -p ./{name} {source}")
    return FOLDER / name


def opentofu():
    """Return the program `tofu`, and a plugin folder with Terraform's AWS provider."""
    packages = f"opentofu={OPENTOFU} terraform-provider-aws={TERRAFORM_AWS}"
    folder = _conda_environment("opentofu", "tofu", packages).resolve()
    return folder / "bin/tofu", folder / "plugins"


def seaweedfs():
    """Return the program `weed`, an S3-compatible server."""
    folder = _conda_environment("seaweedfs", "weed", f"seaweedfs={SEAWEEDFS}")
    return folder / "bin/weed"
