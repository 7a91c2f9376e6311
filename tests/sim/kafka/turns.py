"""Measures the work in each turn of a simulated event loop."""


def calls_per_turn(scenario, monkeypatch, owner, name):
    """Return a list that collects how often a function is called in each turn that calls it."""
    function, counts = getattr(owner, name), [0]

    def counting(*arguments):
        if not counts[-1]:
            scenario.loop.call_soon(counts.append, 0)
        counts[-1] += 1
        return function(*arguments)

    monkeypatch.setattr(owner, name, counting)
    return counts
