"""Import rules and packaging, checked against the source files."""

from __future__ import annotations

import ast
import functools
import graphlib
import importlib
import itertools
import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from collections import defaultdict
from pathlib import Path

import pytest

from corfu.cluster.features import OLDEST_VERSION, ClusterFeature

pytestmark = pytest.mark.xdist_group("sources")
"""All sources are parsed by one process, once."""

ROOT = Path(__file__).parent.parent
FOLDERS = ("archiver", "gateway", "sequencer", "storage_units", "tools")
"""Top-level folders that are installed as subpackages of `corfu`."""

SIMULATOR = "corfu.tools.lab.sim"

FUNCTION_LINES_MAX = 70
"""See "Style" in CONTRIBUTING.md."""

CORE_FREE_OF = {
    "asyncio_dgram",
    "fcntl",
    "logging",
    "os",
    "queue",
    "secrets",
    "select",
    "selectors",
    "signal",
    "socket",
    "subprocess",
    "threading",
    "time",
}
"""Modules that perform I/O or read a clock. `random` is checked separately."""

SHELLS = (
    "corfu/runtime/",
    "corfu/client/connecting.py",
    "corfu/client/process_standby.py",
    "corfu/groups/heartbeat_sender.py",
    "corfu/embedded/opening.py",
    "corfu/api/opening.py",
    "corfu/fastpath/__init__.py",
    "corfu/sync",
    "archiver/stores/s3.py",
    "archiver/stores/s3_credentials.py",
    "archiver/stores/s3_environment.py",
    "archiver/stores/s3_listing.py",
    "archiver/server.py",
    "gateway/hosting.py",
    "gateway/http_server.py",
    "gateway/jwks_source.py",
    "gateway/mutual_tls_server.py",
    "gateway/tls.py",
    "gateway/kafka/server.py",
    "gateway/pulsar/server.py",
    "gateway/kinesis/server.py",
    "sequencer/server.py",
    "sequencer/__main__.py",
    "storage_units/server.py",
    "storage_units/__main__.py",
    "tools/",
)
"""The only files that may perform I/O or read a clock."""

LAYERS = {
    "corfu.archiver": ("stores", "files", "reads", "copies", "worker"),
    "corfu.sequencer": (
        "settings events",
        "state",
        "paxos",
        "units",
        "handlers",
        "replica",
        "leader",
        "address_updater clock_monitor first_services listen_policy process server __main__",
    ),
    "corfu.gateway": (
        "core",
        "tls jwks_source",
        "hosting http_server mutual_tls_server",
        "kafka kinesis pulsar",
    ),
    "corfu.gateway.kafka": (
        "state",
        "broker",
        "messages wire connection",
        "rebalance",
        "handlers authorization",
        "preload required_rights router",
        "server",
    ),
    "corfu.gateway.pulsar": ("protocol", "topics", "delivery", "handlers", "admin"),
    "corfu.storage_units": ("storage", "handlers", "repair"),
    "corfu": ("formats", "scans", "client.appends", "client.reads", "groups"),
    "corfu.tools.cli": (
        *("common", "completion", "reports", "data", "lifecycle", "streams", "cluster"),
        *("gateways", "local", "keys", "deployment", "command_list", "main"),
    ),
}
"""Layers of each package, lowest first. A module imports only from its own and lower layers."""

PARTLY_LAYERED = {"corfu", "corfu.archiver", "corfu.gateway.pulsar", "corfu.storage_units"}
"""Packages whose other modules lie both below and above their layers."""

PRIVATE_ACCESS = {
    # Tracing wraps the methods with which a log creates its streams, and closes.
    "corfu.api": "_close _new_stream",
    # This type exists only in the stub file of the compiled module.
    "corfu.client.appends": "_Call",
    # The blocking handles run the steps of `Member` and `WorkQueue` in the program's threads.
    "corfu.sync": """
        _begin_process _begin_run _create_stream _exit _loop_with _release_slots _running
        _buffer _check_entered _new_runner _session_runner _is_stopped _options _wait_for_job
    """,
    # The simulator audits the state of the code under test, and injects faults into it.
    SIMULATOR: """
        _COMPACTED _control_sessions _datagrams _events _fast_path _fence _learner _lock
        _read_bytes _read_varint _routes _SMALL_TABLE_BYTES
        _LOAD_BYTES_MAX _next_ticket _STEP_BYTES _tickets
    """,
}
"""The only private names of other packages that a package may use."""


class Module:
    """One source file: its dotted name as installed, and what it imports."""

    def __init__(self, path: Path) -> None:
        self.path = path.relative_to(ROOT).as_posix()
        dotted = self.path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        self.name = dotted if dotted.split(".")[0] == "corfu" else f"corfu.{dotted}"
        self.package = self.name if path.name == "__init__.py" else self.name.rpartition(".")[0]

    @functools.cached_property
    def tree(self) -> ast.Module:
        """The parsed source."""
        return ast.parse((ROOT / self.path).read_text(), filename=self.path)

    @functools.cached_property
    def nodes(self):
        """All nodes of the tree."""
        return list(ast.walk(self.tree))

    @functools.cached_property
    def imported(self):
        """The dotted names of everything imported (`from a import b` gives a.b)."""
        return tuple(self._imports())

    @functools.cached_property
    def private_names(self):
        """The private names that the module defines, and those that it uses on other objects."""
        defined, used = set(), {name.rpartition(".")[2] for name in self.imported}
        for node in self.nodes:
            match node:
                case ast.Attribute(value=ast.Name("self" | "cls") | ast.Call(ast.Name("super"))):
                    if isinstance(node.ctx, ast.Store):
                        defined.add(node.attr)
                case ast.Attribute(value=ast.Name(owner)) if owner in ("os", "sys", "asyncio"):
                    pass
                case ast.Attribute():
                    used.add(node.attr)
                case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                    defined.add(node.name)
                case ast.Name(ctx=ast.Store()):
                    defined.add(node.id)
        return set(filter(_is_private, defined)), set(filter(_is_private, used))

    def _imports(self):
        for node in self.nodes:
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                base = node.module or ""
                if node.level:
                    parents = self.package.split(".")
                    kept = parents[: len(parents) - node.level + 1]
                    base = ".".join([*kept, *([base] if base else [])])
                yield from (f"{base}.{alias.name}" for alias in node.names)


def _is_private(name):
    """The methods of named tuples and the compiled module only look private."""
    public = ("_asdict", "_fields", "_make", "_replace", "_native")
    return name.startswith("_") and not name.endswith("__") and name not in public


def _modules() -> list[Module]:
    found = [
        path for folder in ("corfu", *FOLDERS) for path in sorted((ROOT / folder).rglob("*.py"))
    ]
    return [Module(path) for path in found]


MODULES = _modules()
NAMES = {module.name for module in MODULES}


def _part(dotted: str) -> str | None:
    """Return which part of the project a dotted name belongs to; None if it is none of ours."""
    top, _, rest = dotted.partition(".")
    second = rest.split(".")[0]
    if top == "corfu":
        return second if second in (*FOLDERS, "embedded") else "corfu"
    return top if top in (*FOLDERS, "tests") else None


def _offences(allowed: dict[str, set[str]]) -> list[str]:
    return [
        f"{module.path} imports {name}"
        for module in MODULES
        for name in module.imported
        if (part := _part(name)) is not None
        and part != (own := _part(module.name))
        and part not in allowed.get(own or "", set())
    ]


def test_imports_across_parts_follow_the_rules() -> None:
    """The library imports no server, servers import only the library, and nothing imports tools.

    The embedded log is a storage unit without a network: it reuses the unit's store. The
    archiver takes Kafka offsets from the gateways' checkpoint.
    """
    allowed = {
        "archiver": {"corfu", "gateway"},
        "corfu": {"embedded"},
        "embedded": {"corfu", "storage_units"},
        "gateway": {"corfu"},
        "sequencer": {"corfu"},
        "storage_units": {"corfu"},
        "tools": {"archiver", "corfu", "gateway", "sequencer", "storage_units"},
    }
    assert _offences(allowed) == []


def test_imports_by_the_folder_names_are_absent() -> None:
    """`import sequencer` would work in a checkout and fail where the package is installed."""
    bare = [
        f"{module.path} imports {name}"
        for module in MODULES
        for name in module.imported
        if name.split(".")[0] in FOLDERS
    ]
    assert bare == []


def test_class_names_are_unique_in_the_library_and_servers():
    homes = {}
    for module in MODULES:
        if not module.path.startswith("tools/"):
            for node in module.tree.body:
                if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                    homes.setdefault(node.name, []).append(module.path)
    assert {name: paths for name, paths in homes.items() if len(paths) > 1} == {}


READERS_OF_GATEWAY_LEVELS = {
    # Replay.
    "gateway/kafka/state/commands.py": {"_apply_commands", "_check_level", "register_command"},
    "gateway/kafka/state/model.py": {
        "add_topic",
        "apply_batch",
        "level_at",
        "parse_entry",
        "raise_level",
    },
    "gateway/kafka/state/transactions.py": {"_append_markers"},
    # Stored checkpoints and pointers.
    "corfu/client/directory/gateway_level.py": {"check_large_allowed"},
    "gateway/kafka/broker/checkpoints.py": {"to_cell"},
    "gateway/kafka/broker/recovery.py": {"_propose_next_era", "_store_checkpoint", "_write"},
    "tools/recovery/directory.py": {"_add_gateways", "run"},
    # The code that raises the level.
    "gateway/kafka/broker/broker.py": {"_raise_level"},
    "gateway/kafka/broker/offset_skip.py": {"skip_entry"},
    "gateway/kafka/broker/upgrade.py": {"raise_level"},
}
"""The functions that may read a gateway level. All others assume the highest one."""


def _reads_gateway_level(node):
    match node:
        case (
            ast.Name("COMMAND_LEVELS" | "LARGE_LEVEL")
            | ast.Attribute(attr="level_at" | "level_offsets")
        ):
            return True
        case ast.Attribute(value=ast.Name("command"), attr="level"):
            return False  # The level of an index page, or the one that `RaiseLevel` sets.
        case ast.Attribute(attr="level"):
            return True
    return False


def _functions(module):
    """Yield the top-level functions and the methods of a module."""
    for node in module.tree.body:
        for each in node.body if isinstance(node, ast.ClassDef) else [node]:
            if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef):
                yield each


def test_gateway_level_is_read_only_by_replay_and_the_code_that_raises_it():
    found = defaultdict(set)
    for module in MODULES:
        names = module.name, *module.imported
        if any(".gateway.kafka" in name or ".gateway_level" in name for name in names):
            for function in _functions(module):
                if function.name != "apply" and any(map(_reads_gateway_level, ast.walk(function))):
                    found[module.path].add(function.name)
    assert found == READERS_OF_GATEWAY_LEVELS


READERS_OF_OLD_VERSIONS = (
    # The replay of stored logs.
    "sequencer/state/",
    # The code that enables features.
    "sequencer/handlers/features.py",
    "sequencer/leader/features.py",
    # The tools that read backups and stopped folders.
    "tools/backup/",
    "tools/recovery/",
)
"""The code that may test a feature up to `OLDEST_VERSION`. All other code assumes those."""


def _tests_old_version(node):
    match node:
        case ast.Call(ast.Attribute(attr="is_enabled"), [argument]):
            newer = (each for each in ClusterFeature if each.version > OLDEST_VERSION)
            return ast.unparse(argument) not in map(str, newer)
    return False


def test_old_cluster_versions_are_tested_only_by_replay_enabling_and_recovery():
    assert [
        f"{module.path}:{node.lineno}"
        for module in MODULES
        if not module.path.startswith(READERS_OF_OLD_VERSIONS)
        for node in module.nodes
        if _tests_old_version(node)
    ] == []


@pytest.mark.parametrize(
    ("argument", "is_old"),
    [("feature", True), (ClusterFeature.RELEASE_0_6, True), (list(ClusterFeature)[-1], False)],
)
def test_only_a_named_newer_feature_passes_the_check_for_old_versions(argument, is_old):
    call = ast.parse(f"directory.is_enabled({argument})", mode="eval").body
    assert _tests_old_version(call) is is_old


def _code_lines(module, function):
    """Count the lines of a function's body, without docstrings, comments and blank lines."""
    numbers = set(range(function.body[0].lineno, function.end_lineno + 1))
    for node in ast.walk(function):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            numbers -= set(range(node.lineno, node.end_lineno + 1))
    lines = (ROOT / module.path).read_text().split("\n")
    return sum(lines[number - 1].lstrip()[:1] not in ("", "#") for number in numbers)


def test_functions_are_within_the_length_limit():
    too_long = [
        f"{module.path}: {node.name} has {count} lines of code"
        for module in MODULES
        for node in module.nodes
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef))
        and node.name != "__init__"
        and node.end_lineno - node.lineno > FUNCTION_LINES_MAX
        and (count := _code_lines(module, node)) > FUNCTION_LINES_MAX
    ]
    assert too_long == []


def test_imports_are_at_the_top() -> None:
    """The linter does not report imports that follow `if TYPE_CHECKING`."""
    late = [
        f"{module.path}:{after.lineno}"
        for module in MODULES
        for before, after in itertools.pairwise(module.tree.body)
        if isinstance(after, ast.Import | ast.ImportFrom)
        and not isinstance(before, ast.Import | ast.ImportFrom)
        and before is not module.tree.body[0]
    ]
    assert late == []


@functools.cache
def _import_graph() -> dict[str, set[str]]:
    """Return the modules that each module imports, including for types or inside functions."""

    def module_of(name: str) -> str:
        while name and name not in NAMES:
            name = name.rpartition(".")[0]
        return name

    return {m.name: set(map(module_of, m.imported)) - {"", m.name} for m in MODULES}


def test_imports_have_no_cycle() -> None:
    try:
        graphlib.TopologicalSorter(_import_graph()).prepare()
    except graphlib.CycleError as error:
        pytest.fail(" <- ".join(error.args[1]))


def test_private_names_are_used_only_in_their_package():
    """Without types, a name counts as a package's own if any of its modules defines it."""
    defined, used = defaultdict(set), defaultdict(set)
    for module in MODULES:
        # The folders of the simulator share one `World`.
        package = SIMULATOR if module.package.startswith(SIMULATOR) else module.package
        defined[package] |= module.private_names[0]
        used[package] |= module.private_names[1]
    ours = set().union(*defined.values())
    foreign = {
        (package, name) for package in used for name in used[package] & ours - defined[package]
    }
    allowed = {
        (package, name) for package in PRIVATE_ACCESS for name in PRIVATE_ACCESS[package].split()
    }
    assert foreign == allowed


def test_servers_and_tools_use_no_private_member_of_a_log():
    """This also covers names that their own packages define, such as `_backend`."""
    logs = ("corfu.log", "corfu.api.context", "corfu.api.internals", "corfu.client.log_client")
    private = set().union(*(m.private_names[0] for m in MODULES if m.name in logs))
    assert "_backend" in private
    used = {m.path: m.private_names[1] & private for m in MODULES if m.path.startswith(FOLDERS)}
    assert {path: names for path, names in used.items() if names} == {}


@pytest.mark.parametrize("package", LAYERS)
def test_layers_import_only_earlier_layers(package: str) -> None:
    layers = {}
    for number, layer in enumerate(LAYERS[package]):
        for member in layer.split():
            assert f"{package}.{member}" in NAMES
            layers |= dict.fromkeys(_inside(f"{package}.{member}"), number)
    if package not in PARTLY_LAYERED:
        assert _inside(package) - {package, *layers} == set(), "add these modules to LAYERS"
    upward = [
        f"{name} imports {target}"
        for name, layer in sorted(layers.items())
        for target in sorted(_import_graph()[name])
        if layers.get(target, layer) > layer
    ]
    assert upward == []


def _inside(*packages: str) -> set[str]:
    """Return these packages and all modules in them."""
    prefixes = tuple(f"{package}." for package in packages)
    return {name for name in NAMES if f"{name}.".startswith(prefixes)}


def _imports_between(sources: set[str], targets: set[str]) -> list[str]:
    graph = _import_graph()
    return sorted(f"{name} imports {each}" for name in sources for each in graph[name] & targets)


@pytest.mark.parametrize(
    ("one", "other"), list(itertools.permutations(("kafka", "kinesis", "pulsar"), 2))
)
def test_gateway_imports_no_other_protocol(one, other):
    assert (
        _imports_between(_inside(f"corfu.gateway.{one}"), _inside(f"corfu.gateway.{other}")) == []
    )


def test_console_imports_no_command():
    shared = _inside(*(f"corfu.tools.cli.{name}" for name in ("common", "reports")))
    commands = _inside("corfu.tools.cli") - shared
    assert _imports_between(_inside("corfu.tools.console"), commands) == []


def test_kafka_state_and_monitor_import_without_the_kafka_extra():
    wanted = {"corfu.gateway.kafka.broker.monitor", *_inside("corfu.gateway.kafka.state")}
    missing = dict.fromkeys(("kio", "crc32c", "re2", "cramjam", "lz4", "zstandard"))
    script = f"import sys; sys.modules.update({missing}); import {', '.join(sorted(wanted))}"
    subprocess.run([sys.executable, "-c", script], check=True, timeout=60)


def test_names_that_rust_imports_exist():
    """The fast path imports by string, and some names only when they are first used."""
    found = set()
    for path in (ROOT / "corfu/fastpath/src").rglob("*.rs"):
        source = path.read_text()
        for constant, text in re.findall(r'const (\w+): &str = ("corfu[\w.]*");', source):
            source = source.replace(f"py, {constant},", f"py, {text},")
        pattern = r'import\((?:py,\s*)?"(corfu[\w.]*)"(?:(?:,\s*|\)\?\s*\.getattr\()"(\w+)")?'
        found.update(re.findall(pattern, source))
    assert ("corfu.client.appends.packing", "awaited") in found
    for module, name in found:
        assert hasattr(importlib.import_module(module), name or "__name__"), (module, name)


def test_helpers_are_not_imported_from_test_files():
    """Planted bugs import whole test modules, to run those tests against the changed code."""
    of_names = re.compile(r"^\s*from [\w.]*\.test_\w+ import", re.MULTILINE)
    of_module = re.compile(r"^\s*(from \S+ )?import (\(\s*|.*\W)?test_\w+", re.MULTILINE)
    importers = [
        str(path.relative_to(ROOT))
        for path in (ROOT / "tests").rglob("*.py")
        if of_names.search(source := path.read_text())
        or (path.parent.name != "planted" and of_module.search(source))
    ]
    assert importers == []


@pytest.mark.parametrize(
    ("package", "path"),
    [("asyncio_dgram", "corfu/runtime/udp.py"), ("kio", "gateway/kafka/wire.py")],
)
def test_package_is_imported_by_one_file(package: str, path: str) -> None:
    users = {
        module.path
        for module in MODULES
        if any(name.split(".")[0] == package for name in module.imported)
    }
    assert users <= {path}


@pytest.mark.parametrize(
    "module",
    [m for m in MODULES if not m.path.startswith(SHELLS)],
    ids=lambda module: module.path,
)
def test_logic_imports_nothing_of_the_outside_world(module: Module) -> None:
    outside = {name.split(".")[0] for name in module.imported} & CORE_FREE_OF
    assert outside == set(), f"{module.path} is logic: time, files and sockets are passed in"
    # `random.Random` as a type is fine, the module's shared generator is not.
    drawn = {
        ast.unparse(node)
        for node in module.nodes
        if isinstance(node, ast.Attribute)
        and isinstance(node.value, ast.Name)
        and node.value.id == "random"
        and node.attr != "Random"
    }
    assert drawn == set()
    made = {
        ast.unparse(node)
        for node in module.nodes
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "random.Random"
    }
    assert made == set(), f"{module.path} is logic: its generator is passed in"


def test_every_package_is_marked_as_typed() -> None:
    """Without the file the types of an installed package are not seen."""
    packages = {m.path for m in MODULES if m.path.endswith("__init__.py")}
    untyped = {path for path in packages if not (ROOT / path).with_name("py.typed").exists()}
    assert untyped == set()


def test_console_scripts_point_at_functions() -> None:
    scripts = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]
    assert set(scripts) == {"corfu", "corfu-sequencer", "corfu-storage"}
    for target in scripts.values():
        module, _, function = target.partition(":")
        assert callable(getattr(importlib.import_module(module), function)), target


@pytest.mark.more
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "build",
    [
        pytest.param({"PATH": os.defpath}, id="without cargo"),
        # To compile our own sources alone takes a busy machine minutes.
        pytest.param(
            {"CARGO_TARGET_DIR": str(ROOT / "corfu/fastpath/target")},
            marks=pytest.mark.long,
            id="cargo",
        ),
    ],
)
def test_wheel_holds_one_top_level_package(tmp_path: Path, build: dict[str, str]) -> None:
    """Generic names such as `tools` must not land in site-packages."""
    subprocess.run(  # the builder alone, without an isolated environment
        [
            *(sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps"),
            *("--no-build-isolation", "--disable-pip-version-check"),
            *("--wheel-dir", str(tmp_path / "wheels"), str(_source_copy(tmp_path))),
        ],
        check=True,
        timeout=380,
        env={**os.environ, **build},
    )
    (wheel,) = (tmp_path / "wheels").glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
    assert any("/_native." in name for name in names if name.endswith(".so")) == (
        "PATH" not in build
    )
    tops = {name.split("/")[0] for name in names}
    assert {top for top in tops if not top.endswith(".dist-info")} == {"corfu"}
    files = {
        module.path if module.path.startswith("corfu/") else f"corfu/{module.path}"
        for module in MODULES
    }
    assert files - set(names) == set()
    assert {name.replace("__init__.py", "py.typed") for name in files} - files <= set(names)


def test_editable_install_shows_the_package_to_type_checkers(tmp_path: Path) -> None:
    """They know only folders that `.pth` files name; those must hold nothing else."""
    source = _source_copy(tmp_path)
    subprocess.run(
        [sys.executable, "-c", "import backend; backend.build_editable('.')"],
        check=True,
        cwd=source,
        # No cargo: the compiled path is another matter.
        env={**os.environ, "PATH": os.defpath, "PYTHONPATH": "deploy/packaging"},
        capture_output=True,
    )
    (wheel,) = source.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        lines = [
            line
            for name in archive.namelist()
            if name.endswith(".pth")
            for line in archive.read(name).decode().splitlines()
            if not line.startswith("import ")
        ]
        (record,) = (name for name in archive.namelist() if name.endswith("/RECORD"))
        listed = {line.split(",")[0] for line in archive.read(record).decode().splitlines()}
        assert listed == set(archive.namelist())
    (folder,) = map(Path, lines)
    assert [path.name for path in folder.iterdir()] == ["corfu"]
    assert (folder / "corfu/py.typed").is_file()
    # What is written later is seen, too.
    (source / "corfu/new.py").touch()
    assert (folder / "corfu/new.py").is_file()


def _source_copy(tmp_path: Path) -> Path:
    """Copy what a build needs, so that it leaves nothing in the checkout."""
    copy = tmp_path / "source"
    copy.mkdir()
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, copy / name)
    for folder in ("corfu", "deploy", *FOLDERS):
        shutil.copytree(
            ROOT / folder,
            copy / folder,
            ignore=shutil.ignore_patterns("__pycache__", "target", "*.so"),
        )
    return copy
