#!/bin/sh
# Formats the data folders of a new cluster without keys, once; a second run changes nothing.
#
#   DATA      parent of the folders: $DATA/sequencer-<id>/replica, $DATA/storage-<id>/unit, $DATA/bootstrap
#   REPLICAS  "1=HOST:PORT 2=HOST:PORT ..."     UNITS  the same format, including spares
#   CHAINS    "1,2,3 4,5,6": unit ids, from head to tail unit; a unit in no chain is a spare
#   SYNC      always (the default) or os        OWNER  owner to set on the folders (optional)
set -eu

records="$DATA/bootstrap"
mkdir -p "$records"
sync_mode="${SYNC:-always}"

refuse() {
    echo "bootstrap: $1" >&2
    exit 3
}

# Store the cluster id first, because a folder formatted with a different id belongs to another cluster.
if [ ! -s "$records/cluster" ]; then
    for folder in "$DATA"/sequencer-*/replica "$DATA"/storage-*/unit; do
        # Never reformat a folder: it may hold the only copy of an entry, or a replica's votes.
        [ ! -e "$folder/identity" ] || refuse "$folder is formatted, but $records is empty"
    done
    od -An -N8 -tx1 /dev/urandom | tr -d ' \n' > "$records/cluster.new"
    mv "$records/cluster.new" "$records/cluster"
fi
cluster=$(cat "$records/cluster")

for unit in $UNITS; do
    id="${unit%%=*}"
    [ ! -s "$records/unit-$id" ] || continue
    folder="$DATA/storage-$id/unit"
    [ ! -e "$folder/identity" ] || refuse "$folder is formatted, but $records/unit-$id is missing"
    # A folder without an identity file is left over from an interrupted format, and was never used.
    rm -rf "$folder"
    output=$(corfu-storage format "$folder" --id "$id" --cluster-id "$cluster" --sync "$sync_mode")
    echo "$output"
    echo "${output##* }" > "$records/unit-$id.new"
    mv "$records/unit-$id.new" "$records/unit-$id"
done

if [ ! -s "$records/bootstrap.json" ]; then
    set -- --cluster-id "$cluster" --sync "$sync_mode" --open
    for replica in $REPLICAS; do set -- "$@" --replica "$replica"; done
    for chain in $CHAINS; do
        set -- "$@" --chain "$chain"
        for id in $(echo "$chain" | tr ',' ' '); do
            for unit in $UNITS; do
                [ "${unit%%=*}" != "$id" ] ||
                    set -- "$@" --unit "$id:$(cat "$records/unit-$id")=${unit#*=}"
            done
        done
    done
    corfu-sequencer bootstrap "$@" > "$records/bootstrap.json.new"
    mv "$records/bootstrap.json.new" "$records/bootstrap.json"
fi

for replica in $REPLICAS; do
    id="${replica%%=*}"
    [ ! -e "$records/replica-$id" ] || continue
    folder="$DATA/sequencer-$id/replica"
    if [ ! -e "$folder/identity" ]; then
        rm -rf "$folder"
        corfu-sequencer format "$folder" --id "$id" --bootstrap "$records/bootstrap.json"
    fi
    : > "$records/replica-$id"
done

if [ -n "${OWNER:-}" ]; then
    chown -R "$OWNER" "$DATA"/sequencer-* "$DATA"/storage-*
fi
echo "bootstrap: cluster $cluster is formatted"
