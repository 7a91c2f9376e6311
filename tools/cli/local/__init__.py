"""`corfu dev`, and the processes and folders of a cluster on one machine."""
