"""The Kafka protocol: messages, connections, and the routing of requests to handlers."""
