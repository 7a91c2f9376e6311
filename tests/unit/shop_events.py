"""Test helpers: events of the example shop."""

from examples.recommender.shop import is_held_out


def events_of(shop, sessions):
    return [event for n in range(sessions) if not is_held_out(n) for event in shop.session(n)]
