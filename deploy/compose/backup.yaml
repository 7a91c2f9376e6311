
  # In a cluster with keys, the backup exits and restarts until backup.key holds an admin key.
  # For S3, write the AWS_* variables into s3.env, and run docker compose up --detach again.
  $server:
    <<: *server
    command: $command
    env_file: [./s3.env]
    secrets: [{source: backup.key, target: corfu.key}]
    volumes: $volumes
