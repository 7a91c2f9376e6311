"""The faults that a seed injects, and the nemesis that schedules them."""
