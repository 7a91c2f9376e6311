
  # In a cluster with keys, the gateway exits and restarts until gateway.key holds a writer key.
  $server:
    <<: *server
    command: $command
    secrets: [{source: gateway.key, target: corfu.key}$more_secrets]
    # A gateway starts listening only when it is ready to serve.
    healthcheck:
      test: [CMD, python, -c, "$probe"]
      interval: 20s
      timeout: 10s
      retries: 3
      start_period: 60s
