"""Damaged input for the tests of decoders."""


def damaged(data):
    """Yield every prefix of some bytes, and each variant with one bit flipped."""
    for at in range(len(data)):
        yield data[:at]
        for bit in range(8):
            yield data[:at] + bytes([data[at] ^ 1 << bit]) + data[at + 1 :]
