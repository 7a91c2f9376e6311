"""Test helper: records the messages of a simulated cluster without keys."""

from corfu import codec
from corfu.link.control import LINK_KINDS


class MessageRecorder:
    """Network tap that records each message with its source and target."""

    def __init__(self):
        self.messages = []

    def sent(self, source, target, data):
        for frame in codec.decode_untrusted(data).frames:
            if frame.kind not in LINK_KINDS and frame.fragments == 1:
                header = frame.kind, frame.request, frame.epoch, frame.offset
                self.messages.append((source, target, codec.decode_body(*header, frame.payload)))

    def arrives(self, source, _target, data, receive):
        receive(data, source)

    def of_kind(self, *kinds):
        """Return the source, target and message of each one with such a type, in order."""
        return [each for each in self.messages if isinstance(each[2], kinds)]
