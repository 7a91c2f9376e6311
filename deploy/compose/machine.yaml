# This machine's servers of a cluster. Start them with: docker compose up --detach
#
#   docker compose run --rm client status
#   docker compose logs --follow
#
# The containers use host networking. Socket buffer limits are set by the host, so put
# 60-corfu.conf into /etc/sysctl.d, and run sysctl --system.
#
# cluster.key is empty in a cluster without keys, and then anyone who can reach a server can read, append and
# trim (docs/operate/security.md).
#
# A data folder belongs permanently to its server. Never restore an old copy of it, or start a server on a
# copy. Each folder is formatted once, on the first start. If the disk of storage-3 is lost, run:
#
#   docker compose run --rm format-storage-3 --replace
#   docker compose up --detach

name: corfu

x-server: &server
  image: "$image"
  network_mode: host
  depends_on:
    owner: {condition: service_completed_successfully}
  # Also restarts after a reboot. Exit status 2, 3 or 4 needs an operator: read the server's log.
  restart: unless-stopped
  # On SIGTERM a server makes accepted requests durable and answers them, in well under a second.
  stop_signal: SIGTERM
  stop_grace_period: 30s
  # Docker's default never rotates the log.
  logging: {driver: json-file, options: {max-size: 20m, max-file: "5"}}
  ulimits: {nofile: 65536}
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  secrets: [corfu.key]
  environment: &cluster
    CORFU_CLUSTER: "$cluster"
    CREDENTIALS_DIRECTORY: /run/secrets

# Formats a data folder on the server's first start, and later only checks that the folder is still there.
x-format: &format
  image: "$image"
  user: "0:0"
  restart: "no"
  network_mode: host
  secrets: [corfu.key]
  environment: *cluster
$restore_env
secrets: $secrets

services:
  # Changes the owner of the folders and the keys to the user that the servers run as.
  owner:
    image: "$image"
    command: [chown, -R, "10001:10001", /owned]
    user: "0:0"
    restart: "no"
    network_mode: none
    depends_on: $formats
    volumes: $owned

  client:
    image: "$image"
    profiles: [client]
    entrypoint: [corfu]
    network_mode: host
    secrets: [corfu.key]
    environment: *cluster
