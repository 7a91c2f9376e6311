#!/bin/sh
# Installs what this machine runs of a cluster, and starts it: once, as root, in the folder that
# `corfu deploy init` made for it.
#
#   CORFU   where corfu-log is installed (/opt/corfu)
set -eu
cd "$(dirname "$0")"
corfu="${CORFU:-/opt/corfu}"

refuse() {
    echo "install: $1" >&2
    exit 1
}

[ "$(id -u)" = 0 ] || refuse "run it as root"
[ -x "$corfu/bin/corfu-storage" ] ||
    refuse "there is no corfu-log in $corfu: python3 -m venv $corfu && $corfu/bin/pip install corfu-log"
command -v systemctl > /dev/null || refuse "there is no systemd here: start the servers in another way"
names=$(ls data)
[ -n "$names" ] || refuse "this folder was installed already: data/ is empty"
for name in $names; do
    # What a server held must never be replaced, and no folder may ever serve twice.
    [ ! -e "/var/lib/corfu/$name" ] || refuse "/var/lib/corfu/$name is there already"
done
[ ! -e /etc/corfu/cluster.key ] || cmp -s cluster.key /etc/corfu/cluster.key ||
    refuse "/etc/corfu/cluster.key is there already, and is not this cluster's"

id corfu > /dev/null 2>&1 || useradd --system --home-dir /var/lib/corfu --shell /usr/sbin/nologin corfu
install -d -o corfu -g corfu /var/lib/corfu
install -d /etc/corfu /etc/sysctl.d
install -m 644 services/60-corfu.conf /etc/sysctl.d/
sysctl --quiet --load /etc/sysctl.d/60-corfu.conf || echo "install: these kernel settings do not hold" >&2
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
# shellcheck disable=SC2086 # a list
systemctl enable --now $started
echo "started:$started"
