
  format-$server:
    <<: *format
    entrypoint: [corfu, deploy, format, /bootstrap.json, $server, /data/$server,
                 --first-start, /first-start/$server, --journal-mb, "$journal_mb"]
    volumes: ["./bootstrap.json:/bootstrap.json:ro", "./first-start:/first-start", "$data:/data"]

  $server:
    <<: *server
    command: $command
    volumes: ["$folder:/data"]
    healthcheck:
      test: [CMD, corfu, alive, "$probed"]
      interval: 20s
      timeout: 10s
      retries: 3
      start_period: 60s
