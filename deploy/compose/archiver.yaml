
  # For an archive in S3, write the AWS_* variables into s3.env, and run docker compose up --detach again.
  $server:
    <<: *server
    command: $command
    env_file: [./s3.env]
    volumes: ["$folder:/data"]
    healthcheck:
      test: [CMD, corfu, alive, "$probed"]
      interval: 20s
      timeout: 10s
      retries: 3
      start_period: 60s
