"""Planted bugs in datagram encryption, handshakes and the servers' persisted key state."""

from __future__ import annotations

from corfu.link.address_validation import AddressValidator
from corfu.link.cipher import DatagramCipher
from corfu.link.handshake import Handshaker
from corfu.messages import KIND_OF, Trim
from corfu.runtime.key_manager import KeyManager

from .bug import Bug, sim_options
from .planting import edit


def key_options(*kinds, **changes):
    """Return the options of a short run with access keys, and only these kinds of fault."""
    small = {"replicas": 1, "clients": 1, "soon": True, "seconds": 0.6, "fault_gap_s": 0.1}
    return sim_options(
        **{**small, "keys": "on", "key_kinds": kinds, "key_fault_share": 1.0, **changes}
    )


def _cipher_bug(name, broken, function, old, new, options):
    return Bug(
        name=name,
        broken=broken,
        edits=(edit(DatagramCipher, function, (old, new)),),
        options=options,
    )


BUGS = (
    _cipher_bug(
        "nonce-twice-in-a-burst",
        "Replies do not advance the counter, so replies sent together share a nonce.",
        "_encrypt",
        "outbound.counter += 1",
        "outbound.counter += not planted.when(outbound.direction == TO_CLIENT)",
        key_options("tampered", record_bytes_max=3000),
    ),
    _cipher_bug(
        "nonce-twice-in-a-clone",
        "The salt is constant, so a cloned client repeats the nonces of its original.",
        "encrypt",
        "self._entropy(6)",
        "planted(bytes(6))",
        key_options("client_cloned"),
    ),
    _cipher_bug(
        "nonce-twice-when-set-back",
        "The salt derives from the session id, so a rolled-back client repeats its nonces.",
        "_encrypt",
        " salt,\n",
        " planted(outbound.session_id[-6:]),\n",
        key_options("client_set_back"),
    ),
    _cipher_bug(
        "trim-for-any-role",
        "The sender's role is not checked for Trim messages.",
        "_filter_frames",
        "needed = self._roles[kind]",
        f"needed = planted(1) if kind == {KIND_OF[Trim]} else self._roles[kind]",
        key_options("beyond_role"),
    ),
    _cipher_bug(
        "answer-from-a-program",
        "A server accepts a reply that is encrypted with a client's access key.",
        "_filter_frames",
        "needed = self._roles[kind]",
        "needed = planted(1) if self._answers[kind] else self._roles[kind]",
        key_options("beyond_role"),
    ),
    _cipher_bug(
        "plain-after-require",
        "A server that requires keys still accepts plaintext datagrams.",
        "_handle_plaintext",
        "if self._required or for_handshaker:",
        "if self._name or for_handshaker or not planted():",
        key_options("tampered", keys="open", key_steps=("require",)),
    ),
    _cipher_bug(
        "session-before-the-tag",
        "A session is stored before the authentication tag of its first datagram is checked.",
        "_decrypt_request",
        "session = _ReceiveSession(cipher, sender, cookie)",
        "session = self._sessions[session_id] = planted(_ReceiveSession(cipher, sender, cookie))",
        key_options("tampered"),
    ),
    _cipher_bug(
        "pass-outlives-its-process",
        "The cookie secret derives from the cluster key, so cookies survive a restart.",
        "_rotate_secret",
        "self._entropy(32)",
        "planted(b''.join(key.secret for key in self._cluster_keys.values()))",
        key_options("copied_after_restart"),
    ),
    _cipher_bug(
        "pass-for-any-address",
        "A cookie is not bound to the address that it was issued to.",
        "_cookie",
        'f"{peer.host} {peer.port}".encode()',
        "planted(b'')",
        key_options("from_nowhere"),
    ),
    _cipher_bug(
        "pass-never-ends",
        "The cookie secrets are never rotated, although sessions are forgotten.",
        "_rotate_secret",
        "self._entropy(32)",
        "planted(self._secrets[self._newest]) or self._entropy(32)",
        key_options("copied_much_later"),
    ),
    _cipher_bug(
        "late-datagram-counts-twice",
        "A reordered datagram is not marked as received in the replay window.",
        "_decrypt_request",
        "session.missing ^= 1 << -ahead",
        "planted()",
        key_options("redirected", record_bytes_max=3000),
    ),
    Bug(
        name="revoked-until-restart",
        broken="A restarted server still requires keys, but forgets which ones are revoked.",
        edits=(
            edit(
                KeyManager,
                "__init__",
                ("self._saved or REQUIRED", "planted(REQUIRED)"),
            ),
        ),
        options=key_options(
            "copied_after_restart", key_steps=("revoke",), seconds=3.0, fault_gap_s=0.4
        ),
    ),
    Bug(
        name="required-until-restart",
        broken="A restarted server forgets that keys are required.",
        edits=(edit(KeyManager, "__init__", ("self._saved or REQUIRED", "planted(OPEN)")),),
        options=key_options(
            "copied_after_restart",
            keys="open",
            key_steps=("require",),
            seconds=3.0,
            fault_gap_s=0.4,
        ),
    ),
    Bug(
        name="diverted-greeting-believed",
        broken="A server accepts a cookie from a handshake that was diverted to a third server.",
        edits=(
            edit(Handshaker, "_was_diverted", ("subject[8:16], subject[16]", "b'', planted(0)")),
        ),
        options=key_options("rerouted"),
    ),
    Bug(
        name="greeting-and-question-at-once",
        broken="An open server answers a replayed hello with a cookie, a hello and a probe.",
        edits=(edit(Handshaker, "_send_hello", ("= self._allows_plaintext", "= planted(False)")),),
        options=key_options(
            "from_nowhere",
            key_steps=("reopen", "require", "reopen"),
            seconds=2.0,
            fault_gap_s=0.05,
            append_gap_s=0.3,
            read_gap_s=0.3,
        ),
    ),
    Bug(
        name="long-answer-to-anybody",
        broken="A large reply is sent to an address that has not been verified.",
        edits=(
            edit(
                AddressValidator, "admit", ("self._validation_age(to, now) < VALID_S", "planted()")
            ),
        ),
        options=key_options("from_nowhere", keys="half-way"),
    ),
)
