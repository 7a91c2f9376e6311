
  # The mirror exits and restarts until its key files hold the keys that its clusters require.
  # Remove this service after a promotion.
  $server:
    <<: *server
    command: $command
    secrets: [{source: mirror.key, target: corfu.key}, {source: $server.key, target: source.key}]
