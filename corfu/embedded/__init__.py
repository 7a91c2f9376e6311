"""The embedded log: the API of a cluster client, for one process and one folder.

`opening` implements `corfu.local`, and `folder` formats and recovers the data folder. `local_log`
implements the public `Log` on `store`, which wraps a storage unit's store. `names` stores the
stream names.
"""
