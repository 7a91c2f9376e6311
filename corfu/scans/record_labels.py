"""The keys and headers of a whole-log reader's records, which are decoded on first use."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from corfu.errors import ConflictError, MissingCodecError, WireError
from corfu.formats.compression import EntryCodec, MissingCodec
from corfu.formats.labels import Headers, batch_labels, decode_columns, summary_of
from corfu.formats.large import is_main, is_part
from corfu.types import Offset


class DecodedLabels(Struct, frozen=True, gc=False):
    """The keys and headers of consecutive records, starting at index `first`."""

    first: int
    keys: Sequence[bytes | None]
    headers: Sequence[Headers]

    def __getitem__(self, index: int) -> tuple[bytes | None, Headers]:
        return self.keys[index - self.first], self.headers[index - self.first]


class EntryLabels(Struct, gc=False):
    """The encoded labels of the `count` records of the entry at `offset`."""

    offset: Offset
    encoded: bytes
    count: int
    codec: EntryCodec
    decoded: DecodedLabels | None = None

    def __getitem__(self, index: int) -> tuple[bytes | None, Headers]:
        """Return a record's key and headers. Raises the errors of `RecordSelector.take`."""
        if self.decoded is None:
            try:
                self.decoded = self._decode()
            except WireError as error:
                text = f"offset {self.offset} holds unreadable labels: {error}"
                raise ConflictError(text) from error
        return self.decoded[index]

    def _decode(self) -> DecodedLabels:
        if is_part(self.encoded) or is_main(self.encoded) or batch_labels(self.encoded):
            # Undecoded Kafka batches and the entries of a large append have no keys of their own.
            return DecodedLabels(0, [None] * self.count, [()] * self.count)
        packed = self.codec.columns(self.encoded)
        if isinstance(packed, MissingCodec):
            raise MissingCodecError(self.offset, packed.library, packed.dictionary)
        columns = decode_columns(summary_of(self.encoded), packed, self.count)
        return DecodedLabels(0, columns.keys, columns.headers)


class ShiftedLabels(Struct, frozen=True, gc=False):
    """The labels of a sparse entry's records whose original indexes are higher by `shift`."""

    own: RecordLabels
    shift: int

    def __getitem__(self, index: int) -> tuple[bytes | None, Headers]:
        return self.own[index - self.shift]


RecordLabels = DecodedLabels | EntryLabels | ShiftedLabels
