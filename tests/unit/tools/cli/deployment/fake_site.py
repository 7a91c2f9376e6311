"""Test helpers: a cluster, Docker and Kubernetes in memory, behind the programs that deploy runs.

Shell commands for a machine run in a folder of its own.
"""

import dataclasses
import json
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import yaml
from click.testing import CliRunner

from corfu.errors import UsageError
from corfu.sequencer.state.server_ids import IDS_TAKEN
from corfu.tools.cli.deployment import apply, platform_kubernetes, platform_machines, restart
from corfu.tools.cli.deployment.deploy import deploy
from corfu.tools.cli.deployment.restart import rolling_restart
from corfu.tools.cli.deployment.rolling_restart import ROLES, Output
from tests.unit.tools.cli.deployment.generated_files import generate

LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


class FakeCluster:
    """A goal takes three status queries, of which one finds no leader."""

    def __init__(self, bootstrap, placement):
        self.id = json.loads(bootstrap)["cluster"]
        self.has_keys = placement["key"] is not None
        self.replicas = {each["id"]: each["address"] for each in placement["replicas"]}
        self.chains = placement["chains"]
        self.copies = len(self.chains[0])
        self.min_replicas = min(2, self.copies)
        self.running, self.units = {}, {}
        self.drained, self.departed_units, self.departed_archivers = set(), set(), set()
        self.commands = []
        self.services = {tuple(e): "not_started" for e in json.loads(bootstrap).get("services", ())}
        """The state of each expected service, by its kind and name."""
        self.last_ids = {"sequencer": 0, "storage": 0}
        self.version, self.exposures = "0.7.0", []
        self.is_idle = True
        self.archive = self.goal = None
        self.queries_left = 0
        self.retiring = set()
        self.copying = {}
        """The number of status queries for which each new archiver lacks files."""

    def start(self, name, command):
        option = next((each for each in ("--advertise", "--listen") if each in command), None)
        address = option and command[command.index(option) + 1]
        assert self.running.setdefault(name, address) == address
        role, _, id_ = name.partition("-")
        if role == "storage":
            assert list(self.running.values()).count(address) == 1
            assert self.units.setdefault(int(id_), address) == address
        elif role == "archiver":
            self.copying.setdefault(name, 6 if self.archive else 0)

    def stop(self, name):
        role, _, id_ = name.partition("-")
        assert role != "sequencer" or int(id_) not in self.replicas
        assert role != "storage" or int(id_) in self.drained - self._used()
        assert role != "archiver" or not any(self.copying.values())
        del self.running[name]

    def corfu(self, *arguments):
        words = [each for each in arguments if each != "--no-wait"]
        if "--cluster" in words:
            assert {*words[-1].split(",")} & {*self.replicas.values()}
            del words[-2:]
        if "status" in words:
            return json.dumps(self._status())
        if words[:2] == ["service", "list"]:
            return json.dumps(self._services())
        if words[:2] == ["service", "add"]:
            self.services.setdefault(tuple(words[2:]), "not_started")
        elif words[:2] == ["service", "remove"]:
            assert self.services.pop(tuple(words[2:])) != "running"
        elif words[:2] == ["deploy", "reserve"]:
            self.reserve(*words[2:])
        elif words[0] != "maintenance":
            assert self.goal is None
            self.commands.append(" ".join(words))
            self.goal = [int(each) if each.isdecimal() else each for each in words]
            self.queries_left = 3
        return ""

    def _services(self):
        rows = self.services.items()
        return [{"kind": kind, "name": name, "state": state} for (kind, name), state in rows]

    def reserve(self, *names):
        ids = sorted((role, int(id_)) for role, id_ in (each.split("-") for each in names))
        if any(id_ <= self.last_ids[role] for role, id_ in ids):
            raise UsageError(IDS_TAKEN)
        self.last_ids.update(ids)

    def _used(self):
        return {id_ for chain in self.chains for id_ in chain}

    def _complete(self):
        spares = sorted(self.units.keys() - self._used() - self.drained)
        match self.goal:
            case ["sequencer", _, *changes]:
                for each in changes:
                    if isinstance(each, int):
                        del self.replicas[each]
                    else:
                        (name,) = (name for name, at in self.running.items() if at == each)
                        self.replicas[int(name.removeprefix("sequencer-"))] = each
            case ["unit", "drain", id_, "--undo"]:
                self.drained.remove(id_)
            case ["unit", "drain", id_] if id_ in (*spares, *self.departed_units):
                self.drained.add(id_)
            case ["unit", "replace", old, new] if new in spares:
                self.chains = [[new if e == old else e for e in chain] for chain in self.chains]
                self.drained.add(old)
            case ["chain", "add", *ids] if {*ids} <= {*spares}:
                self.chains.append(ids)
            case ["chain", "retire", *ids, "--move"]:
                self.chains.remove(ids)
                self.drained.update(ids)
            case ["chain", "copies", copies, "--min-copies", least]:
                # These choices differ from the planner's predictions.
                for chain in self.chains:
                    chain[:] = chain[-copies:] + [spares.pop() for _ in range(copies - len(chain))]
                self.copies = copies
                self.min_replicas = least
            case _:
                self._change_archive()
        self.goal = None

    def _change_archive(self):
        match self.goal:
            case ["archive", "on", "--copies", copies, "--yes"]:
                self.archive["copies_wanted"] = copies
            case ["archive", "retire", address, "--yes"]:
                self.retiring.add(address)
                self.departed_archivers.discard(address)
                self.copying = dict.fromkeys(self.copying, 6)
            case _:
                raise AssertionError(self.goal)

    def _status(self):
        self.queries_left -= 1
        if self.queries_left == 0:
            self._complete()
        self.copying = {name: max(0, left - 1) for name, left in self.copying.items()}
        archivers = [
            {"address": self.running[name], "complete": not left}
            for name, left in self.copying.items()
            if name in self.running
        ]
        if self.archive and "placement" in self.archive:
            self.archive["placement"]["members"] = [
                each | {"retiring": each["address"] in self.retiring} for each in archivers
            ]
        is_reply_lost = 3 in self.copying.values()

        def members(role, addresses):
            return [
                {"id": id_, "address": at, "up": f"{role}-{id_}" in self.running}
                | {"version": self.version}
                for id_, at in addresses.items()
            ]

        return {
            "cluster_id": self.id,
            "leader": None if self.queries_left == 2 else min(self.replicas),
            "epoch": 1,
            "services": self._services(),
            "problems": self.exposures,
            "exposures": self.exposures,
            "findings": [{"code": "exposed", "severity": "degraded"} for _ in self.exposures],
            "sync": "always",
            "replicas": members("sequencer", self.replicas),
            "units": members("storage", self.units),
            "segments": [{"chains": self.chains}],
            "chains": self.chains,
            "wanted": {
                "chains": len(self.chains),
                "replicas": self.copies,
                "min_replicas": self.min_replicas,
            },
            "drained": sorted(self.drained),
            "departed_units": sorted(self.departed_units),
            "departed_archivers": sorted(self.departed_archivers),
            "goals": [{"kind": self.goal[1]}] if self.queries_left == 1 else [],
            "keys": {"required": self.has_keys},
            "last_ids": self.last_ids,
            "can_upgrade": False,
            "idle_archive": {"archivers": [each["address"] for each in archivers]}
            if self.is_idle and self.archive is None
            else None,
            "has_archive": self.archive is not None,
            "archive": None
            if is_reply_lost
            else self.archive and self.archive | {"archivers": archivers},
        }


class Site:
    """A started deployment. With `interrupts`, Ctrl-C follows the first run of each change."""

    def __init__(self, root, monkeypatch, text, how, generate=generate):
        self.root = root
        self.how = how
        self.folder, printed = generate(root, text, how, "--json")
        self.containers, self.objects = {}, {}
        self.unreachable, self.changes, self.silent_kinds = set(), set(), set()
        self.interrupts = False
        self.compose_version = "2.30.0"
        self.time = 0
        self.messages = ""
        for module in (platform_machines, platform_kubernetes):
            monkeypatch.setattr(module, "run_program", self._run)
        for module in (apply, restart):
            monkeypatch.setattr(module, "rolling_restart", self._rolling_restart)
        if how == "kubernetes":
            text = (self.folder / "kubernetes.yaml").read_text()
            bootstrap = list(yaml.load_all(text, LOADER))[1]["data"]["bootstrap.json"]
            self.cluster = FakeCluster(bootstrap, json.loads(printed))
            self._apply(text)
            del self.objects["configmap/shop-first-start"]
        else:
            bootstrap = next(self.folder.glob("*/bootstrap.json")).read_text()
            self.cluster = FakeCluster(bootstrap, json.loads(printed))
            for machine in filter(Path.is_dir, self.folder.iterdir()):
                shutil.copytree(machine, self.remote(machine.name))
                self._up(machine.name, self.compose(machine.name)["services"])
        self._report_services()
        for key in self.folder.rglob("cluster.key"):
            key.unlink()

    def remote(self, host):
        return self.root / "machines" / host / "corfu"

    def compose(self, host):
        return yaml.load((self.remote(host) / "compose.yaml").read_text(), LOADER)

    def deploy(self, verb, *options):
        argv = (
            verb,
            str(self.root / "shop.toml"),
            "--platform",
            self.how,
            "--ssh=fake-ssh",
            "-ojson",
        )
        result = CliRunner().invoke(deploy, [*argv, *options])
        self.messages += result.stderr
        return result

    def attempt(self, text, *options):
        (self.root / "shop.toml").write_text(text)
        return self.deploy("apply", *options)

    def apply(self, text, *options):
        while "Aborted" in (result := self.attempt(text, *options)).output:
            assert self.interrupts
        assert result.exit_code == 0, (result.output, result.exception)
        return json.loads(result.stdout)

    def _rolling_restart(self, *arguments):
        def sleep(seconds):
            self.time += seconds

        rolling = rolling_restart(*arguments)
        return dataclasses.replace(rolling, now=lambda: self.time, sleep=sleep)

    def _run(self, argv, _limit_s, stdin=b""):
        try:
            return self._run_or_raise(argv, stdin)
        except UsageError as error:
            return Output(2, "", str(error))

    def _report_services(self):
        """Send the heartbeats of the services. The rows of running archivers are omitted."""
        commands = [each["command"] for each in self.containers.values()]
        for each in self.objects.values():
            for id_ in range(1, 1 + each.get("spec", {}).get("replicas", 0)):
                words = each["spec"]["template"]["spec"]["containers"][0]["command"]
                pod = f"{each['metadata']['name']}-{id_}"
                commands.append([word.replace("$(POD)", pod) for word in words])
        services = self.cluster.services
        services |= {key: "stopped" for key in services if services[key] == "running"}
        for words in commands:
            match words:
                case ["corfu", "gateway", "kinesis", *_]:
                    self._report("kinesis", "192.0.2.1:4567")
                case ["corfu", "gateway", kind, *_]:
                    self._report(kind, words[words.index("--advertise") + 1])
                case ["corfu", "mirror" | "backup" as kind, _, name, *_]:
                    self._report(kind, name)
        for name, address in self.cluster.running.items():
            if name.startswith("archiver"):
                services.pop(("archiver", address), None)

    def _report(self, kind, name):
        services = self.cluster.services
        if kind not in self.silent_kinds:
            if (kind, name) not in services:
                services.pop((kind, f"{kind}-1"), None)
            services[kind, name] = "running"

    def _run_or_raise(self, argv, stdin):
        before = repr((self.cluster.commands, self.cluster.running))
        if argv[0] == sys.executable:
            text = self.cluster.corfu(*argv[3:])
        elif argv[0] == "kubectl":
            text = self._kubectl(list(argv[2:]))
        elif argv[1] in self.unreachable:
            return Output(255, "", "No route to host")
        elif argv[2].startswith("docker"):
            text = self._docker(argv[1], shlex.split(argv[2])[1:])
        else:
            (home := self.remote(argv[1]).parent).mkdir(exist_ok=True)
            text = subprocess.check_output(shlex.split(argv[2]), input=stdin, cwd=home).decode()
        self._report_services()
        is_change = (
            stdin
            or argv[2] == "apply"
            or before != repr((self.cluster.commands, self.cluster.running))
        )
        if is_change and (*argv, len(stdin)) not in self.changes:
            self.changes.add((*argv, len(stdin)))
            if self.interrupts:
                raise KeyboardInterrupt
        return Output(0, text, "")

    def _up(self, host, names):
        file = self.compose(host)
        services = file["services"]
        assert services["owner"]["depends_on"].keys() <= services.keys()
        for name in names:
            if name.partition("-")[0] in ROLES:
                for secret in services[name]["secrets"]:
                    source = secret if isinstance(secret, str) else secret["source"]
                    assert (self.remote(host) / file["secrets"][source]["file"]).exists()
                self.containers[host, name] = services[name]
                self.cluster.start(name, services[name]["command"])

    def _docker(self, host, words):
        match words:
            case ["ps", *_]:
                file = self.remote(host) / "compose.yaml"
                return "".join(
                    f"{e} {e} running {file}\n" for at, e in self.containers if at == host
                )
            case ["inspect", *names]:
                state = {"Status": "running", "StartedAt": "1"}
                configs = ({"Image": self.containers[host, e]["image"]} for e in names)
                return json.dumps([{"State": state, "Config": each} for each in configs])
            case ["compose", "version", "--short"]:
                return f"{self.compose_version}\n"
            case ["compose", *arguments]:
                names = arguments[arguments.index("up") + 1 :]
                self.compose_files = arguments[: arguments.index("up")]
                self._up(host, names)
            case ["stop", name]:
                del self.containers[host, name]
                self.cluster.stop(name)
            case _:
                assert words[0] == "rm"
        return ""

    def _pods(self):
        """Return the server and the command of each pod with a volume."""
        pods = {}
        for each in self.objects.values():
            if "volumeClaimTemplates" in (spec := each.get("spec", {})):
                role = spec["template"]["metadata"]["labels"]["app.kubernetes.io/component"]
                command = spec["template"]["spec"]["containers"][0]["command"]
                first = spec["ordinals"]["start"]
                for id_ in range(first, first + spec["replicas"]):
                    pod = f"{each['metadata']['name']}-{id_}"
                    pods[pod] = f"{role}-{id_}", [word.replace("$(POD)", pod) for word in command]
        return pods

    def _apply(self, text):
        for each in yaml.load_all(text, LOADER):
            each["metadata"]["generation"] = 1
            self.objects[f"{each['kind'].lower()}/{each['metadata']['name']}"] = each
        self._reconcile()

    def _reconcile(self):
        for each in self.objects.values():
            count = each.get("spec", {}).get("replicas")
            each["status"] = dict.fromkeys(("replicas", "updatedReplicas", "readyReplicas"), count)
            each["status"]["observedGeneration"] = 1
        servers = dict(self._pods().values())
        assert len(servers) == len(self._pods())
        for name in self.cluster.running.keys() - servers.keys():
            self.cluster.stop(name)
        for each in servers.items():
            self.cluster.start(*each)

    def _kubectl(self, words):
        status = {"containerStatuses": [{"name": "server", "started": True, "restartCount": 0}]}
        pods = {
            f"pod/{name}": {"kind": "Pod", "metadata": {"name": name, "uid": 1}, "status": status}
            for name in self._pods()
        }
        match words:
            case ["exec", _, _, "--", "corfu", *arguments]:
                return self.cluster.corfu(*arguments)
            case ["apply", source]:
                self._apply(Path(source.removeprefix("--filename=")).read_text())
            case ["get", "pods", *_]:
                return json.dumps({"items": list(pods.values())})
            case ["get", "statefulsets,deployments", *_]:
                workloads = [e for e in self.objects.values() if "template" in e.get("spec", ())]
                return json.dumps({"items": workloads})
            case ["get", reference, *_]:
                found = (self.objects | pods).get(reference)
                return json.dumps(found) if found else ""
            case ["patch", reference, _, patch]:
                spec = self.objects[reference]["spec"]
                spec["replicas"] = json.loads(patch)["spec"].get("replicas", spec["replicas"])
                self._reconcile()
            case ["delete", *references, "--ignore-not-found"]:
                for each in references:
                    assert each in pods or not each.startswith("pod/")
                    self.objects.pop(each, None)
                self._reconcile()
            case _:
                raise AssertionError(words)
        return ""
