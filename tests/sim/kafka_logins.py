"""Test helpers: the steps of a Kafka client's SASL login."""

from scramp import ScramClient

from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.state.errors import Code

FAILED = Code.SASL_AUTHENTICATION_FAILED


async def handshaken(host, mechanism, role=None):
    line = host.connect(role=role)
    assert (await line.ask(m.SaslHandshakeRequest(mechanism))).error_code == Code.NONE
    return line


def say(line, text):
    return line.ask(m.SaslAuthenticateRequest(text.encode("latin-1")))


async def challenged(host, user, password, mechanism="SCRAM-SHA-256"):
    line = await handshaken(host, mechanism)
    client = ScramClient([mechanism], user, password, c_nonce="the-nonce-of-every-client-here")
    client.set_server_first((await say(line, client.get_client_first())).auth_bytes.decode())
    return line, client


async def log_in(host, user, password, mechanism="PLAIN"):
    """Return the connection, or None if the login was refused and the connection closed."""
    if mechanism == "PLAIN":
        line = await handshaken(host, mechanism)
        answer = await say(line, f"\0{user}\0{password}")
    else:
        line, client = await challenged(host, user, password, mechanism)
        answer = await say(line, client.get_client_final())
        if not answer.error_code:
            client.set_server_final(answer.auth_bytes.decode())
    assert (answer.error_code, await is_served(line)) in ((Code.NONE, True), (FAILED, False))
    return None if answer.error_code else line


async def is_served(line):
    try:
        return bool((await line.ask(m.MetadataRequest([]))).brokers)
    except ConnectionResetError:
        return False
