#!/bin/sh
# Installs and starts this machine's servers of a cluster. Run it once, as root, in the folder that
# `corfu deploy init` created for this machine.
#
#   CORFU   where corfu-log is installed (/opt/corfu)
set -eu
cd "$(dirname "$0")"
corfu="${CORFU:-/opt/corfu}"

refuse() {
    echo "install: $1" >&2
    exit 1
}

[ "$(id -u)" = 0 ] || refuse "this script must be run as root"
[ -x "$corfu/bin/corfu-storage" ] ||
    refuse "corfu-log is not installed in $corfu: run python3 -m venv $corfu && $corfu/bin/pip install corfu-log"
command -v systemctl > /dev/null || refuse "systemctl not found: start the servers with another service manager"
names=$(ls data)
[ -n "$names" ] || refuse "this folder was installed already: data/ is empty"
for name in $names; do
    # A server's data must never be replaced, and a formatted folder must never be installed twice.
    [ ! -e "/var/lib/corfu/$name" ] || refuse "/var/lib/corfu/$name already exists"
done
[ ! -e /etc/corfu/cluster.key ] || cmp -s cluster.key /etc/corfu/cluster.key ||
    refuse "/etc/corfu/cluster.key already exists and differs from this cluster's key"

id corfu > /dev/null 2>&1 || useradd --system --home-dir /var/lib/corfu --shell /usr/sbin/nologin corfu
install -d -o corfu -g corfu /var/lib/corfu
install -d /etc/corfu /etc/sysctl.d
install -m 644 services/60-corfu.conf /etc/sysctl.d/
sysctl --quiet --load /etc/sysctl.d/60-corfu.conf || echo "install: could not apply the kernel settings in 60-corfu.conf" >&2
for service in services/*.service; do
    sed "s|/opt/corfu/|$corfu/|" "$service" > "/etc/systemd/system/$(basename "$service")"
done
install -m 644 etc/*.env /etc/corfu/
[ ! -e cluster.key ] || install -m 600 cluster.key /etc/corfu/
started=
for name in $names; do
    chown -R corfu:corfu "data/$name"
    mv "data/$name" "/var/lib/corfu/$name"
    started="$started corfu-${name%-*}@$name"
done
rm -f cluster.key
systemctl daemon-reload
# shellcheck disable=SC2086 # word splitting is intended
systemctl enable --now $started
echo "started:$started"
