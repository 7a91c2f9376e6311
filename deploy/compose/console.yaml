
  # Serves the web page and /metrics. In a cluster with keys, console.key must hold a reader key.
  $server:
    <<: *server
    command: $command
    env_file: [./console-token.env]
    secrets: [{source: console.key, target: corfu.key}$more_secrets]
    healthcheck:
      test: [CMD, python, -c, "$probe"]
      interval: 20s
      timeout: 10s
      retries: 3
      start_period: 60s
