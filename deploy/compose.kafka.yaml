# The cluster of compose.yaml with two Kafka gateways, for programs on this machine.
#
#   docker compose -f deploy/compose.kafka.yaml up --build --detach
#   kcat -b 127.0.0.1:9092,127.0.0.1:9093 -P -t clicks <<< hello
#   docker compose -f deploy/compose.kafka.yaml run --rm client read --stream clicks
#
# Each gateway has a second listener for clients in containers on the network `log`. They bootstrap from
# gateway-1:19092,gateway-2:19092.
#
# There are no keys, so anyone who can reach a gateway has full access. The ports are published on
# loopback only. Read docs/operate/security.md before you change that.

name: corfu

include: [compose.yaml]

# A gateway keeps all its state in the log, so it needs no volume.
x-gateway: &gateway
  image: corfu-log
  build: {context: .., dockerfile: deploy/Dockerfile}
  depends_on:
    sequencer-1: {condition: service_started}
  restart: unless-stopped
  # On SIGTERM a gateway hands its partitions and groups over to the other one.
  stop_signal: SIGTERM
  stop_grace_period: 30s
  # Docker's default never rotates the log.
  logging: {driver: json-file, options: {max-size: 20m, max-file: "5"}}
  ulimits: {nofile: 65536}
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  environment:
    CORFU_CLUSTER: 172.28.9.11:9700,172.28.9.12:9700,172.28.9.13:9700
  # A gateway starts listening only when it is ready to serve.
  healthcheck:
    test: [CMD, python, -c, "import socket; s = socket.create_connection(('127.0.0.1', 9092), 5); s.shutdown(1); s.recv(1)"]
    interval: 10s
    timeout: 5s
    retries: 3
    start_period: 60s

services:
  gateway-1:
    <<: *gateway
    command: [corfu, gateway, kafka, --listen, "0.0.0.0:9092", --advertise, "127.0.0.1:9092",
              --listener, "name=INTERNAL,listen=0.0.0.0:19092,advertise=gateway-1:19092"]
    ports: ["127.0.0.1:9092:9092"]
    networks: {log: {ipv4_address: 172.28.9.31}}

  gateway-2:
    <<: *gateway
    command: [corfu, gateway, kafka, --listen, "0.0.0.0:9092", --advertise, "127.0.0.1:9093",
              --listener, "name=INTERNAL,listen=0.0.0.0:19092,advertise=gateway-2:19092"]
    ports: ["127.0.0.1:9093:9092"]
    networks: {log: {ipv4_address: 172.28.9.32}}
