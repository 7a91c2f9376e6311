"""A small cluster on emulated machines that know each other only through their /etc/hosts."""

import contextlib
import json
import sys
from concurrent.futures import ThreadPoolExecutor

from tests.integration.machines import NETWORK, machines
from tests.integration.running import background, eventually, remove_journals, succeeded

NAMES = ("app", "node1", "node2", "pod")


class NamedSite:
    """A replica and a unit on `node1`, a unit on `node2`, and two machines for clients."""

    def __init__(self, folder, hosts, stack, *, keys, fast_path):
        self.app, self.node1, self.node2, self.pod = self.hosts = hosts
        self.folder, self.keys, self.stack = folder, keys, stack
        self.variables = [] if fast_path else ["CORFU_FAST_PATH=off"]
        for host in hosts:
            self.sh(host, "sed -i 's/^hosts:.*/hosts: files/' /etc/nsswitch.conf")

    def sh(self, host, text):
        host.output("sh", "-ec", text)

    def set_names(self, host, lines):
        text = "\n".join(["127.0.0.1 localhost", *lines, ""])
        succeeded(host.run("tee", "/etc/hosts", stdin=text.encode()))

    def publish_names(self, network=NETWORK):
        """Give each machine the others' addresses, and 127.0.1.1 for itself, as Debian does."""
        for own, host in enumerate(self.hosts):
            others = [f"{network}{n + 1} {name}" for n, name in enumerate(NAMES) if n != own]
            self.set_names(host, [f"127.0.1.1 {NAMES[own]}", *others])

    def start(self, options=None):
        """Run the servers as `corfu deploy init` describes them, or with `options` by name."""
        description = self.folder / "shop.toml"
        description.write_text(
            f"keys = {json.dumps(self.keys)}\ncopies = 2\narchive = false\n[machines]\n"
            "node1 = {replica = true, units = 1}\nnode2 = {units = 1}\n"
        )
        self.app.output("corfu", "deploy", "init", str(description))
        files = sorted((self.folder / "shop").glob("node*/etc/s*.env"))
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._format, files))
        for file in files:
            generated = file.read_text().split("CORFU_OPTIONS=")[1].splitlines()[0]
            words = (options or {}).get(file.stem, generated).split()
            program = f"corfu-{file.stem.partition('-')[0]}"
            words += ["--journal-mb", "4"] if program == "corfu-storage" else []
            host, env = self._server(file)
            argv = host.enter(*env, program, "start", f"/var/lib/{file.stem}", *words)
            log = self.folder / f"{file.stem}.log"
            self.stack.enter_context(background(argv, log, env=host.environment))

    def _server(self, file):
        setup = file.parents[1]
        key = f"CORFU_KEY={setup / 'cluster.key' if self.keys else ''}"
        return self.hosts[NAMES.index(setup.name)], ("env", key, *self.variables)

    def _format(self, file):
        (host, env), setup, name = self._server(file), file.parents[1], file.stem
        host.output(
            *env, "corfu", "deploy", "format", "--first-start", str(setup / "first-start" / name),
            "--journal-mb", "4", str(setup / "bootstrap.json"), name, f"/var/lib/{name}",
        )  # fmt: skip

    def run(self, host, *argv, cluster="node1:9700", stdin=b""):
        """Run a client. Leading words of the form NAME=VALUE are environment variables."""
        key = f"CORFU_KEY={self.folder / 'shop' / 'admin.key' if self.keys else ''}"
        return host.run("env", key, f"CORFU_CLUSTER={cluster}", *self.variables, *argv, stdin=stdin)

    def python(self, host, program, *arguments):
        return succeeded(self.run(host, sys.executable, "-c", program, *arguments))

    def healthy(self, host, *variables, cluster="node1:9700"):
        """Wait until `corfu status` reports no problem on a machine, and return its JSON."""
        done = eventually(
            lambda: self.run(host, *variables, "corfu", "status", "-o", "json", cluster=cluster),
            lambda done: done.returncode == 0,
        )
        return json.loads(done.stdout)

    def put_pod_behind_nat(self):
        """Route `pod` through `app`, which picks a random source port for each destination."""
        self.sh(self.pod, f"""
            ip addr flush dev eth0; ip addr add 198.19.0.2/24 dev eth0
            ip route add {NETWORK}0/24 via 198.19.0.1""")  # fmt: skip
        self.sh(self.app, """
            ip link set port3 nomaster; ip addr add 198.19.0.1/24 dev port3
            echo 1 > /proc/sys/net/ipv4/ip_forward
            filter=/proc/sys/net/bridge/bridge-nf-call-iptables
            if [ -e $filter ]; then echo 0 > $filter; fi
            nft 'add table ip nat; add chain ip nat out { type nat hook postrouting priority 100; }'
            nft add rule ip nat out ip saddr 198.19.0.2 masquerade fully-random""")  # fmt: skip


@contextlib.contextmanager
def named_site(folder, *, keys, fast_path=True):
    # The machines end first, and their processes with them.
    with contextlib.ExitStack() as stack, machines(len(NAMES), folder) as hosts:
        site = NamedSite(folder, hosts, stack, keys=keys, fast_path=fast_path)
        site.publish_names()
        yield site
    remove_journals(folder)
