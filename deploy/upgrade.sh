#!/bin/sh
# Installs a wheel and its systemd service files, and restarts nothing. It prints only warnings.
# `corfu deploy restart --wheel` runs it on each machine, as root:
#
#   sh upgrade.sh NAME-OF-WHEEL '[EXTRAS]' < WHEEL
set -eu
umask 022
services=/etc/systemd/system
corfu=$(sed -n 's|^ExecStart=\(/.*\)/bin/corfu.*|\1|p' $services/corfu-*@.service | sort -u)
if [ ! -x "$corfu/bin/pip" ]; then
    echo "the service files in $services do not name one virtual environment with pip" >&2
    exit 1
fi

# Prints a service file of the installed package, as install.sh would write it.
packaged() {
    for source in "$corfu"/lib/python3*/site-packages/corfu/deploy/systemd/"${1##*/}"; do
        [ ! -e "$source" ] || sed "/^ExecStart=/s|=/opt/corfu/|=$corfu/|" "$source"
    done
}

work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cat > "$work/$1"
for file in "$services"/corfu-*@.service; do
    packaged "$file" > "$work/${file##*/}"
done
export PIP_DISABLE_PIP_VERSION_CHECK=1
"$corfu/bin/pip" install --quiet --upgrade "$work/$1$2" >&2
"$corfu/bin/corfu" --version > /dev/null

for file in "$services"/corfu-*@.service; do
    packaged "$file" > "$work/new"
    if [ ! -s "$work/new" ] || cmp -s "$work/new" "$file"; then
        continue
    elif cmp -s "$work/${file##*/}" "$file"; then
        install -m 644 "$work/new" "$file"
    else
        install -m 644 "$work/new" "$file.new"
        echo "kept $file, which differs from that of the previous release: merge $file.new into it"
    fi
done
systemctl daemon-reload
