"""Records with strings, which the fast path encodes itself."""

import pytest

from corfu.errors import UsageError
from corfu.fastpath import native
from corfu.streams import Stream
from tests.sim.filtered_reads import run


@pytest.mark.skipif(native() is None, reason="needs the fast path")
def test_valid_strings_are_encoded_without_python(monkeypatch):
    async def steps(_world, writer, reader):
        stream, texts = writer.stream("texts"), ["", "key", "größe 🙂"]
        await stream.append(b"first")
        with pytest.raises(UsageError, match="not valid Unicode"):
            await stream.append(b"", key="\ud800")
        monkeypatch.delattr(Stream, "_converted")
        for text in texts:
            await stream.append(text, key=text, headers={"h": text})
            await stream.submit(text, key=text, headers={"h": text})
        found = [(r.data, r.key, dict(r.headers)) async for r in reader.stream("texts").scan()]
        assert found[1::2] == found[2::2] == [(e, e, {"h": e}) for e in map(str.encode, texts)]

    run(steps, native_share=1.0, spread_share=0.0)
