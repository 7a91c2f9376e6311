"""The everyday commands of `corfu`: records, cluster status and administration."""
