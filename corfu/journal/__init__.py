"""The journal: preallocated, recycled, append-only files that make records durable.

`format` and `state` define the bytes on disk. `planner` assigns records to files and plans disk
operations, with the help of `tail`, `live` and `files`, and `execute` performs them. `recovery`
starts a journal from a folder, using `folder` and `scan`.

No module here reads a clock or does I/O except through `corfu.ports.Disk`.
"""
