"""Machines on loopback addresses, with stand-ins for ssh and systemd.

Each machine is a mount namespace with its own /etc and /var/lib, so the real install.sh runs in it.
"""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

from tests.integration.running import background

_MOUNTS = """mkdir upper work lib run
mount --bind lib /var/lib
mount -t overlay none -o lowerdir=/etc,upperdir=$PWD/upper,workdir=$PWD/work /etc
echo $$ > pid; echo mounted; exec cat
"""

_SSH = """export HOME={folder}/$1 PATH={folder}:$PATH CORFU={prefix}
[ -e $HOME/pid ] || exit 255
unset CORFU_KEY CORFU_CLUSTER
exec nsenter --mount --target $(cat $HOME/pid) sh -c "cd; $2"
"""

_SYSTEMCTL = r"""cd ~/run
runs() { [ -e $1.pid ] && grep -qs corfu /proc/$(cat $1.pid)/cmdline; }
stop() { ! runs $1 || kill $(cat $1.pid); while runs $1; do sleep 0.1; done; rm -f $1.pid; }
start() (
    file=/etc/systemd/system/${1%@*}@.service
    set -a; CORFU_KEY=$(sed -n 's/^LoadCredential=corfu.key://p' $file)
    [ -e $CORFU_KEY ] || unset CORFU_KEY
    for each in /etc/corfu/${1#*@}.env /etc/corfu/console-token.env; do
        [ ! -e $each ] || while read -r line; do
            case $line in [A-Z]*) export "$line" ;; esac; done < $each
    done
    sh -c "exec $(sed -n "s/%i/${1#*@}/; s/^ExecStart=//p" $file)" > $1.log 2>&1 < /dev/null &
    echo $! > $1.pid; ln -sf $1.log $!
)
case $1 in
enable) shift 2; for unit; do runs $unit || start $unit; done ;;
disable) stop $3 ;;
restart) stop $2; start $2 ;;
is-failed) exit 1 ;;
show) ! runs $3 || echo SubState=running InvocationID=$(cat $3.pid) ;;
list-units) for each in *.pid; do
    ! runs "${each%.pid}" || echo ${each%.pid}.service loaded active running; done ;;
*) [ $1 = daemon-reload ] ;;
esac
"""


def running_servers(folder):
    """Return the process id of each running server, by its host and name."""
    found = {}
    for file in folder.glob("*/run/*.pid"):
        pid = int(file.read_text())
        name = file.stem.partition("@")[2]
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if Path(f"/proc/{pid}/cwd").samefile(file.parent):
                found[file.parents[1].name, name] = pid
    return found


@contextlib.contextmanager
def loopback_machines(folder, hosts):
    """Yield the program that runs a shell command on a host. Its home folder is `folder/HOST`."""
    folder.mkdir()
    scripts = {
        "ssh": _SSH.format(folder=folder, prefix=sys.prefix),
        "systemctl": _SYSTEMCTL,
        "journalctl": "cat ~/run/${2#*=}",
        "sysctl": "",
        "useradd": "echo corfu:x:10001:10001::/: >> /etc/passwd; echo corfu:x:10001: >> /etc/group",
    }
    for name, text in scripts.items():
        (folder / name).write_text(f"#!/bin/sh\n{text}")
        (folder / name).chmod(0o755)
    with contextlib.ExitStack() as stack:
        for host in hosts:
            (folder / host).mkdir()
            argv = "unshare", "--mount", "sh", "-ec", _MOUNTS
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            holder = stack.enter_context(background(argv, cwd=folder / host, **pipes))
            assert holder.stdout.readline() == b"mounted\n"
        try:
            yield folder / "ssh"
        finally:
            for pid in running_servers(folder).values():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
