"""What the logic of every server is built from: effects, timers and scheduling."""
