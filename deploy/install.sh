#!/bin/sh
# Formats, installs and starts this machine's servers of a cluster. Run it as root, in the folder
# that `corfu deploy init` created for this machine. A second run keeps all data, keys and options.
#
#   sh install.sh                       for the first installation, and after adding a key file or s3.env
#   sh install.sh --replace SERVER...   after the disk of these servers was lost, such as storage-3
#   sh install.sh --only SERVER...      leaves the other servers and existing service files alone
#
#   CORFU   where corfu-log is installed (/opt/corfu)
set -eu
cd "$(dirname "$0")"
corfu="${CORFU:-/opt/corfu}"

refuse() {
    echo "install: $1" >&2
    exit 1
}

# Runs corfu deploy format. A restore from S3 needs the credentials in s3.env.
format() (
    for file in /etc/corfu/s3.env s3.env; do
        if [ -z "${RESTORE_S3:-}" ] || [ ! -e $file ]; then continue; fi
        while IFS= read -r line || [ -n "$line" ]; do
            case $line in AWS_*=* | [AHN]*_PROXY=* | [ahn]*_proxy=*) export "${line?}" ;; esac
        done < $file
    done
    umask 022
    "$corfu/bin/corfu" deploy format "$@"
)

[ -e install.env ] || refuse "install.env not found: run this in a folder that corfu deploy init wrote"
# shellcheck source=/dev/null
. ./install.env

export CORFU_CLUSTER="${CLUSTER:-}"

replaced='' only=
if [ $# -gt 1 ] && [ "$1" = --only ]; then
    for server in $SERVERS; do
        case "$* " in *" ${server%%:*} "*) only="$only $server" ;; esac
    done
    [ -n "$only" ] || refuse "$2 is not a server of this machine, which has: $SERVERS"
    SERVERS=$only
elif [ $# -gt 0 ]; then
    { [ "$1" = --replace ] && [ $# -gt 1 ]; } || refuse "usage: sh install.sh [--replace SERVER... | --only SERVER...]"
    shift
    for name in "$@"; do
        case " $SERVERS" in
        *" $name:/"*) replaced="$replaced $name" ;;
        *) refuse "$name is not a replica, unit or archiver of this machine, which has: $SERVERS" ;;
        esac
    done
fi

[ "$(id -u)" = 0 ] || refuse "this script must be run as root"
[ -x "$corfu/bin/corfu-storage" ] ||
    refuse "corfu-log is not installed in $corfu: run python3 -m venv $corfu && $corfu/bin/pip install WHEEL, where WHEEL is the file that 'make wheel' builds in a checkout"
command -v systemctl > /dev/null || refuse "systemctl not found: start the servers with another service manager"
# An older systemd ignores LoadCredential, and would start the services without their keys.
version=$(systemctl --version | sed -n 's/^systemd \([0-9]*\).*/\1/p')
[ "$KEYS${SOURCE_KEYS:-}" = false ] || [ "${version:-247}" -ge 247 ] ||
    refuse "systemd $version cannot pass keys to a service: use systemd 247 or later, or Compose"
[ ! -e services/corfu-gateway@.service ] || "$corfu/bin/python" -c 'import kio' 2> /dev/null ||
    refuse "a gateway needs the kafka extra: run $corfu/bin/pip install 'WHEEL[kafka]'"
[ ! -e services/corfu-kinesis@.service ] || "$corfu/bin/python" -c 'import granian' 2> /dev/null ||
    refuse "a Kinesis gateway needs the kinesis extra: run $corfu/bin/pip install 'WHEEL[kinesis]'"
[ ! -e services/corfu-pulsar@.service ] || "$corfu/bin/python" -c 'import mmh3, granian' 2> /dev/null ||
    refuse "a Pulsar gateway needs the pulsar extra: run $corfu/bin/pip install 'WHEEL[pulsar]'"
[ ! -e services/corfu-console@.service ] || "$corfu/bin/python" -c 'import starlette, uvicorn' 2> /dev/null ||
    refuse "the console needs the console extra: run $corfu/bin/pip install 'WHEEL[console]'"
[ "${RESTORE_S3:-${S3:-false}}" = false ] || "$corfu/bin/python" -c 'import obstore' 2> /dev/null ||
    refuse "S3 needs the s3 extra: run $corfu/bin/pip install 'WHEEL[s3]'"

CORFU_KEY=
for key in cluster.key gateway.key console.key backup.key mirror.key mirror-*.key; do
    [ ! -e "$key" ] || [ ! -e "/etc/corfu/$key" ] || cmp -s "$key" "/etc/corfu/$key" ||
        refuse "/etc/corfu/$key already exists and differs from $PWD/$key: remove the obsolete one"
done
for file in /etc/corfu/cluster.key cluster.key; do
    [ ! -e $file ] || CORFU_KEY=$file
done
export CORFU_KEY
if [ -e bootstrap.json ] || [ -e services/corfu-archiver@.service ]; then
    [ "$KEYS" = false ] || [ -n "$CORFU_KEY" ] ||
        refuse "cluster.key not found: copy /etc/corfu/cluster.key from another server into $PWD"
fi
for server in $SERVERS; do
    name=${server%%:*}
    if [ -e "first-start/$name" ] && [ ! -e "${server#*:}/identity" ] && [ -e "/etc/corfu/$name.env" ]; then
        cmp -s "etc/$name.env" "/etc/corfu/$name.env" ||
            refuse "/etc/corfu/$name.env already exists with other options: remove it if it is obsolete"
    fi
done

id corfu > /dev/null 2>&1 || useradd --system --home-dir /var/lib/corfu --shell /usr/sbin/nologin corfu
install -d -o corfu -g corfu /var/lib/corfu
install -d /etc/corfu /etc/sysctl.d
for server in $SERVERS; do
    name=${server%%:*} folder=${server#*:}
    [ -n "$folder" ] || continue
    set -- --first-start "first-start/$name" --journal-mb "$JOURNAL_MB"
    case "$replaced " in *" $name "*) set -- "$@" --replace ;; esac
    # The user corfu must be able to reach the folder, whatever root's umask is.
    if [ "${name%-*}" = sequencer ] || [ "${name%-*}" = storage ]; then
        format "$@" bootstrap.json "$name" "$folder"
    elif [ -e "first-start/$name" ]; then
        # Only a restore puts files into an archiver's folder before it starts.
        format "$@" bootstrap.json "$name" "$folder"
        chown -R corfu:corfu "$folder"
    else
        (umask 022 && mkdir -p "$folder")
    fi
    chmod 750 "$folder"
    # A running archiver or backup renames and deletes files, which would make a recursive chown fail.
    case $name in
    archiver-* | backup-*) chown corfu:corfu "$folder" ;;
    *) chown -R corfu:corfu "$folder" ;;
    esac
done

install -m 644 services/60-corfu.conf /etc/sysctl.d/
sysctl --quiet --load /etc/sysctl.d/60-corfu.conf || echo "install: could not apply the kernel settings in 60-corfu.conf" >&2
for file in services/*.service services/*.service.d/*.conf; do
    [ -e "$file" ] || continue
    target=/etc/systemd/system/${file#services/}
    case $file in *.service) [ -z "$only" ] || [ ! -e "$target" ] || continue ;; esac
    mkdir -p "$(dirname "$target")"
    sed "/^ExecStart=/s|=/opt/corfu/|=$corfu/|" "$file" > "$target"
done
for key in cluster.key gateway.key console.key backup.key mirror.key mirror-*.key; do
    [ -e "$key" ] || continue
    [ -e "/etc/corfu/$key" ] || install -m 600 "$key" /etc/corfu/
    sync "/etc/corfu/$key" /etc/corfu
    rm "$key"
    echo "moved $key to /etc/corfu"
done
has_new_credentials=false
if [ -e s3.env ]; then
    install -m 600 s3.env /etc/corfu/
    sync /etc/corfu/s3.env /etc/corfu
    rm s3.env
    echo "moved s3.env to /etc/corfu"
    has_new_credentials=true
elif [ "${S3:-false}" = true ] && [ ! -e /etc/corfu/s3.env ]; then
    case $SERVERS in *backup-1:\ * | *backup-1:) role=backup ;; *) role=archiver ;; esac
    echo "the $role needs credentials for S3: write the AWS_* variables into $PWD/s3.env, and run this script again"
fi
for file in gateway.pem kinesis.pem pulsar.pem console.pem ${LOGIN_FILES:-}; do
    [ -e "$file" ] || continue
    install -m 640 -g corfu "$file" /etc/corfu/
    sync "/etc/corfu/$file" /etc/corfu
    rm "$file"
    echo "moved $file to /etc/corfu"
done
if [ -e console-token.env ]; then
    [ -e /etc/corfu/console-token.env ] || install -m 600 console-token.env /etc/corfu/
    rm console-token.env
    echo "the console's token is in /etc/corfu/console-token.env"
fi

missing_login_files=
for file in ${LOGIN_FILES:-}; do
    [ -e "/etc/corfu/$file" ] || missing_login_files="$missing_login_files $file"
done

started=
for server in $SERVERS; do
    name=${server%%:*}
    # The operator may have edited the options since the first run.
    [ -e "/etc/corfu/$name.env" ] || install -m 644 "etc/$name.env" /etc/corfu/
    cmp -s "etc/$name.env" "/etc/corfu/$name.env" || echo "kept /etc/corfu/$name.env, which differs from etc/$name.env"
    role=${name%%-*} needs_key=false needs_source_key=false
    case $role in kinesis | pulsar) key=gateway ;; *) key=$role ;; esac
    case $key in gateway | mirror | console | backup) needs_key=$KEYS ;; esac
    case $key in console) rights="reader" ;; backup) rights="admin" ;; *) rights="writer" ;; esac
    case $role in
    gateway) tls=${GATEWAY_TLS:-false} missing=$missing_login_files ;;
    pulsar) tls=${PULSAR_TLS:-false} missing=$missing_login_files ;;
    kinesis) tls=${KINESIS_TLS:-false} missing= ;;
    console) tls=${CONSOLE_TLS:-false} missing= ;;
    *) tls=false missing= ;;
    esac
    case " ${SOURCE_KEYS:-} " in *" $name.key "*) needs_source_key=true ;; esac
    if [ "$needs_key" = true ] && [ ! -e "/etc/corfu/$key.key" ]; then
        echo "$name needs a key: once the cluster runs, run corfu key create $rights $key --file $key.key,"
        echo "copy that file into $PWD, and run this script again"
    elif [ "$tls" = true ] && [ ! -e "/etc/corfu/$role.pem" ]; then
        echo "$name needs a TLS certificate and its private key: copy both to $PWD/$role.pem, and run this script again"
    elif [ -n "$missing" ]; then
        echo "$name needs files for its logins: copy$missing into $PWD, and run this script again"
    elif [ $needs_source_key = true ] && [ ! -e "/etc/corfu/$name.key" ]; then
        echo "$name needs a reader key of its source: copy it to $PWD/$name.key, and run this script again"
    else
        started="$started corfu-$role@$name"
    fi
done
systemctl daemon-reload
[ $has_new_credentials = false ] || systemctl try-restart 'corfu-archiver@*' 'corfu-backup@*'
if [ -n "$started" ]; then
    # shellcheck disable=SC2086 # word splitting is intended
    systemctl enable --now $started
    echo "started:$started"
fi
