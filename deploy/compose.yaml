# A whole cluster on one machine: 3 sequencer replicas, 2 chains of 3 storage units, 2 spares,
# and an archiver.
#
#   docker compose -f deploy/compose.yaml up --build --detach
#   docker compose -f deploy/compose.yaml run --rm client status
#   docker compose -f deploy/compose.yaml run --rm -T client append < README.md
#
# In production, put replicas and units on separate machines: see docs/operate/deploy.md.
# The processes listen on the network below, not on loopback, and this cluster has no keys:
# anyone who can reach it can read, write and trim the log. No port is published. The host itself
# can use the addresses directly: CORFU_CLUSTER=172.28.9.11:9700,172.28.9.12:9700,172.28.9.13:9700
#
# Socket buffer limits are set by the host, not by the container, so install
# deploy/sysctl.d/60-corfu.conf on the host.

name: corfu

x-server: &server
  image: corfu-log
  build: {context: .., dockerfile: deploy/Dockerfile}
  depends_on:
    bootstrap: {condition: service_completed_successfully}
  # Also restarts after a reboot. Exit status 3 or 4 needs an operator: read the server's log.
  restart: unless-stopped
  stop_signal: SIGTERM
  stop_grace_period: 30s
  # Docker's default never rotates the log.
  logging: {driver: json-file, options: {max-size: 20m, max-file: "5"}}
  ulimits: {nofile: 65536}
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-cluster: &cluster
  CORFU_CLUSTER: 172.28.9.11:9700,172.28.9.12:9700,172.28.9.13:9700

# Reports the health of the whole cluster, not only of this container.
x-health: &health
  test: [CMD, corfu, status]
  interval: 10s
  timeout: 5s
  retries: 3
  start_period: 60s

services:
  bootstrap:
    image: corfu-log
    build: {context: .., dockerfile: deploy/Dockerfile}
    command: [corfu-bootstrap]
    user: "0:0" # new volumes belong to root, so the script runs as root and changes their owner
    restart: "no"
    network_mode: none
    environment:
      DATA: /data
      OWNER: "10001:10001"
      REPLICAS: 1=172.28.9.11:9700 2=172.28.9.12:9700 3=172.28.9.13:9700
      UNITS: >-
        1=172.28.9.21:9710 2=172.28.9.22:9710 3=172.28.9.23:9710 4=172.28.9.24:9710
        5=172.28.9.25:9710 6=172.28.9.26:9710 7=172.28.9.27:9710 8=172.28.9.28:9710
      CHAINS: 1,2,3 4,5,6
      SYNC: always
    volumes:
      - bootstrap:/data/bootstrap
      - sequencer-1:/data/sequencer-1
      - sequencer-2:/data/sequencer-2
      - sequencer-3:/data/sequencer-3
      - storage-1:/data/storage-1
      - storage-2:/data/storage-2
      - storage-3:/data/storage-3
      - storage-4:/data/storage-4
      - storage-5:/data/storage-5
      - storage-6:/data/storage-6
      - storage-7:/data/storage-7
      - storage-8:/data/storage-8

  sequencer-1:
    <<: *server
    command: [corfu-sequencer, start, /data/replica, --listen, "172.28.9.11:9700", --open]
    environment: *cluster
    healthcheck: *health
    volumes: ["sequencer-1:/data"]
    networks: {log: {ipv4_address: 172.28.9.11}}

  sequencer-2:
    <<: *server
    command: [corfu-sequencer, start, /data/replica, --listen, "172.28.9.12:9700", --open]
    environment: *cluster
    healthcheck: *health
    volumes: ["sequencer-2:/data"]
    networks: {log: {ipv4_address: 172.28.9.12}}

  sequencer-3:
    <<: *server
    command: [corfu-sequencer, start, /data/replica, --listen, "172.28.9.13:9700", --open]
    environment: *cluster
    healthcheck: *health
    volumes: ["sequencer-3:/data"]
    networks: {log: {ipv4_address: 172.28.9.13}}

  # The first chain: 1, 2, 3; the second: 4, 5, 6; spares: 7, 8.
  storage-1:
    <<: *server
    command: [corfu-storage, start, /data/unit, --listen, "172.28.9.21:9710", --cluster, "172.28.9.11:9700,172.28.9.12:9700,172.28.9.13:9700"]
    volumes: ["storage-1:/data"]
    networks: {log: {ipv4_address: 172.28.9.21}}

  storage-2:
    <<: *server
    command: [corfu-storage, start, /data/unit, --listen, "172.28.9.22:9710", --cluster, "172.28.9.11:9700,172.28.9.12:9700,172.28.9.13:9700"]
    volumes: ["storage-2:/data"]
    networks: {log: {ipv4_address: 172.28.9.22}}

  storage-3:
    <<: *server
    command: [corfu-storage, start, /data/unit, --listen, "172.28.9.23:9710", --cluster, "172.28.9.11:9700,172.28.9.12:9700,172.28.9.13:9700"]
    volumes: ["storage-3:/data"]
    networks: {log: {ipv4_address: 172.28.9.23}}

  storage-4:
    <<: *server
    command: [corfu-storage, start, /data/unit, --listen, "172.28.9.24:9710", --cluster, "172.28.9.11:9700,172.28.9.12:9700,172.28.9.13:9700"]
    volumes: ["storage-4:/data"]
    networks: {log: {ipv4_address: 172.28.9.24}}

  storage-5:
    <<: *server
    command: [corfu-storage, start, /data/unit, --listen, "172.28.9.25:9710", --cluster, "172.28.9.11:9700,172.28.9.12:9700,172.28.9.13:9700"]
    volumes: ["storage-5:/data"]
    networks: {log: {ipv4_address: 172.28.9.25}}

  storage-6:
    <<: *server
    command: [corfu-storage, start, /data/unit, --listen, "172.28.9.26:9710", --cluster, "172.28.9.11:9700,172.28.9.12:9700,172.28.9.13:9700"]
    volumes: ["storage-6:/data"]
    networks: {log: {ipv4_address: 172.28.9.26}}

  storage-7:
    <<: *server
    command: [corfu-storage, start, /data/unit, --listen, "172.28.9.27:9710", --cluster, "172.28.9.11:9700,172.28.9.12:9700,172.28.9.13:9700"]
    volumes: ["storage-7:/data"]
    networks: {log: {ipv4_address: 172.28.9.27}}

  storage-8:
    <<: *server
    command: [corfu-storage, start, /data/unit, --listen, "172.28.9.28:9710", --cluster, "172.28.9.11:9700,172.28.9.12:9700,172.28.9.13:9700"]
    volumes: ["storage-8:/data"]
    networks: {log: {ipv4_address: 172.28.9.28}}

  archiver-1:
    <<: *server
    command: [corfu, archive, start, --data, /data/archive, --listen, "172.28.9.41:9900", --cluster, "172.28.9.11:9700,172.28.9.12:9700,172.28.9.13:9700"]
    volumes: ["archiver-1:/data"]
    networks: {log: {ipv4_address: 172.28.9.41}}

  client:
    image: corfu-log
    profiles: [client]
    entrypoint: [corfu]
    environment: *cluster
    networks: [log]

networks:
  log:
    ipam:
      config:
        - subnet: 172.28.9.0/24

volumes:
  bootstrap:
  archiver-1:
  sequencer-1:
  sequencer-2:
  sequencer-3:
  storage-1:
  storage-2:
  storage-3:
  storage-4:
  storage-5:
  storage-6:
  storage-7:
  storage-8:
