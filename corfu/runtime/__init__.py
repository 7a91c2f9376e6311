"""The package's I/O: sockets, disks, clocks, and the driver that runs the cores."""
