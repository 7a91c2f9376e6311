"""Test helpers: clusters that remove deleted streams within seconds."""

import sys

KEPT = 2
ID_VALID_S = 1.0
REMOVED_S = 30


def remove_streams_early(monkeypatch):
    values = {
        "DELETED_STREAMS_KEPT": KEPT,
        "HIDDEN_STREAMS_MAX": 34,
        "ID_VALID_S": ID_VALID_S,
        "REMOVAL_DELAY_S": 3 * ID_VALID_S,
    }
    for path, module in list(sys.modules.items()):
        for name in values.keys() & vars(module) if path.startswith("corfu.") else ():
            monkeypatch.setattr(module, name, values[name])
