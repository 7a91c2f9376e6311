"""Debian machines with real systemd and sshd, in containers on a private network."""

import contextlib
import os
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.integration.running import DEADLINE_S, background, eventually, succeeded

PACKAGES = "systemd,systemd-sysv,dbus,python3-venv,procps,iproute2,openssh-server,openssh-client"
SCRIPT_S_MAX = 1800
CGROUPS = Path("/sys/fs/cgroup")

_BOOT = """
for group in $CGROUPS; do mkdir "$group"; echo $$ > "$group/cgroup.procs"; done
mkdir upper work root
mount -t tmpfs none /run
mount -t overlay none -o "lowerdir=$IMAGE,upperdir=$PWD/upper,workdir=$PWD/work" root
echo "$NAME" > root/etc/hostname
echo "$HOSTS" >> root/etc/hosts
: > root/etc/machine-id
for unit in sysctl binfmt; do ln -s /dev/null root/etc/systemd/system/systemd-$unit.service; done
exec systemd-nspawn -D root --machine "$NAME" --boot --register=no --keep-unit --private-network \
    --link-journal=no --resolv-conf=off --timezone=off --console=pipe --bind "$SHARED:/shared"
"""


@dataclass(frozen=True)
class SystemdMachine:
    name: str
    pid: int

    def enter(self, script):
        """Return the command line of a script, which runs in /shared after its file `profile`."""
        enter = "nsenter", "-t", str(self.pid), "-m", "-u", "-i", "-n", "-p"
        env = "env", "-i", "HOME=/root", "PATH=/opt/corfu/bin:/usr/sbin:/usr/bin"
        return *enter, *env, "sh", "-euc", f"cd /shared; . ./profile\n{script}", "sh"

    def attempt(self, script):
        argv = self.enter(script)
        return subprocess.run(argv, input=b"", capture_output=True, timeout=SCRIPT_S_MAX)

    def shell(self, script):
        return succeeded(self.attempt(script))

    def until(self, script):
        """Repeat a script until it succeeds."""
        eventually(lambda: self.attempt(script), lambda done: not done.returncode, 5 * DEADLINE_S)


def debian_image(folder):
    """Return a root file system in a folder, and build it unless it exists."""
    if os.geteuid() != 0 or not all(map(shutil.which, ("debootstrap", "systemd-nspawn", "ip"))):
        pytest.skip("needs root, and the packages debootstrap, systemd-container and iproute2")
    if not (image := folder / "root").exists():
        argv = "debootstrap", "--variant=minbase", f"--include={PACKAGES}", "bookworm"
        subprocess.run([*argv, folder / "partial"], check=True)
        (folder / "partial").rename(image)
    return image


@contextlib.contextmanager
def systemd_machines(names, image, folder, shared):
    """Provide machines that know each other by name. The first can log in to all as root."""
    hosts = "\n".join(f"198.18.0.{number} {name}" for number, name in enumerate(names, 1))
    env = {"PATH": os.environ["PATH"], "IMAGE": image, "SHARED": shared, "HOSTS": hosts}
    with contextlib.ExitStack() as stack:
        made = [stack.enter_context(_machine(folder / name, env)) for name in names]
        made[0].shell(
            """ip link add bridge up type bridge; mkdir -p ~/.ssh
            ssh-keygen -q -N '' -t ed25519 -f ~/.ssh/id_ed25519; cp ~/.ssh/id_ed25519.pub .
            echo "* $(cat /etc/ssh/ssh_host_ed25519_key.pub)" > ~/.ssh/known_hosts"""
        )
        for number, machine in enumerate(made, 1):
            link = f"ip link add port{number} up master bridge type veth peer name eth0 netns"
            subprocess.run(f"nsenter -n -t {made[0].pid} {link} {machine.pid}".split(), check=True)
            machine.shell(
                f"""ip addr add 198.18.0.{number}/24 dev eth0; ip link set eth0 up
                install -D -m 600 id_ed25519.pub ~/.ssh/authorized_keys"""
            )
        yield made


@contextlib.contextmanager
def _machine(folder, env):
    folder.mkdir()
    # Two instances of systemd in one control group would stop each other's services.
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().split())
    group = f"{own['']}/corfu-test-{os.getpid()}-{folder.name}".lstrip("/")
    mounts = [CGROUPS / "systemd", CGROUPS / "unified"] if "name=systemd" in own else [CGROUPS]
    env = env | {"NAME": folder.name, "CGROUPS": " ".join(str(each / group) for each in mounts)}
    argv, log = ("unshare", "--mount", "--net", "sh", "-euc", _BOOT), folder / "boot.log"
    with background(argv, log, cwd=folder, env=env, stdin=subprocess.DEVNULL) as nspawn:

        def first_process():
            assert nspawn.poll() is None, log.read_text()
            argv = "pgrep", "--parent", str(nspawn.pid), "--exact", "systemd"
            return subprocess.run(argv, capture_output=True).stdout

        try:
            machine = SystemdMachine(folder.name, int(eventually(first_process)))
            machine.until("systemctl is-active ssh")
            try:
                yield machine
            finally:
                machine.attempt(f"journalctl > {folder.name}.journal")
        finally:
            nspawn.terminate()
            nspawn.wait(3 * DEADLINE_S)
            shutil.rmtree(folder / "upper" / "var" / "lib", ignore_errors=True)
            for mount in (CGROUPS, *CGROUPS.iterdir()):
                for path, _, _ in os.walk(mount / group, topdown=False):
                    os.rmdir(path)
