"""Request handlers, one module for each family of Kafka requests."""
