"""Encodes one journal record by itself, which the journal only does as part of a batch."""

from corfu.journal.format import body_padding, encode_record_header


def encode_record(record, position, seed, *, opening):
    header = encode_record_header(record, position, seed, opening=opening)
    return b"".join((header, record.body, body_padding(len(record.body))))
