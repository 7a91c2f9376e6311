"""Keys, their text and their files."""

import hmac
import traceback

import pytest
from rich.pretty import pretty_repr

from corfu.errors import UsageError
from corfu.keys import ClusterKey, Role, parse_key, parse_keys
from corfu.runtime.key_files import find_cluster_keys, find_key, write_key_file

OLD, NEW = (ClusterKey.of(b"cluster1", bytes([byte]) * 32) for byte in b"ab")
SHOP = OLD.key(Role.WRITER, 77)


@pytest.fixture(autouse=True)
def _no_key_around(monkeypatch):
    monkeypatch.delenv("CORFU_KEY", raising=False)
    monkeypatch.delenv("CREDENTIALS_DIRECTORY", raising=False)


def test_key_is_derived_as_rfc_5869_says():
    def hkdf(info):
        return hmac.digest(hmac.digest(bytes(32), OLD.secret, "sha256"), info + b"\1", "sha256")

    assert SHOP.name == hkdf(b"corfu key id\0cluster1")[:4] + b"\2\0\0\0\x4d"
    assert SHOP.secret == hkdf(b"corfu key\0cluster1\2\0\0\0\x4d")


@pytest.mark.parametrize("key", [OLD, SHOP])
def test_key_prints_as_its_name(key):
    for shown in (str(key), repr([key]), pretty_repr(key)):
        assert OLD.id.hex() in shown
        assert len(shown) < 50


@pytest.mark.parametrize("key", [OLD, SHOP])
def test_text_cut_or_changed_anywhere_is_refused_and_not_quoted(key):
    text = key.text()
    assert parse_keys(f"# mine\n {text}\r\n\n", "f") in (key, (key,))
    for at in range(1, len(text)):
        for bad in (text[:at], text[:at] + "23"[text[at] == "2"] + text[at + 1 :]):
            with pytest.raises(UsageError, match=r"^f: .*line 1") as refusal:
                parse_keys(bad, "f")
            assert text[30:40] not in str(refusal.value)


@pytest.mark.parametrize(
    ("keys", "why"),
    [
        ([], "no key"),
        ([OLD, SHOP], "several keys"),
        ([OLD, ClusterKey.of(b"cluster2", bytes(32))], "different clusters"),
        ([ClusterKey.of(b"cluster1", bytes([n]) * 32) for n in range(9)], "more than 8"),
    ],
)
def test_text_of_keys_that_do_not_go_together_is_refused(keys, why):
    with pytest.raises(UsageError, match=why):
        parse_key("\n".join(key.text() for key in keys))


def test_file_is_private_never_replaced_and_takes_another_line(tmp_path):
    path, warnings = tmp_path / "cluster.key", []
    write_key_file(path, OLD)
    with pytest.raises(FileExistsError):
        write_key_file(path, NEW)
    path.write_text(path.read_text().strip())
    write_key_file(path, NEW, append=True)
    assert (find_cluster_keys(path, warnings.append), warnings) == ((OLD, NEW), [])
    path.chmod(0o644)
    assert find_key(path, warnings.append) == NEW.key(Role.ADMIN)
    assert "chmod 600" in warnings[0]


def test_lookup_takes_the_argument_then_the_variable_then_the_credential(tmp_path, monkeypatch):
    monkeypatch.setenv("CORFU_KEY", "")
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path))
    assert find_key() is None
    (tmp_path / "corfu.key").write_text("# none\n")
    assert find_cluster_keys() == ()
    (tmp_path / "corfu.key").write_text(OLD.text())
    assert find_cluster_keys() == (OLD,)
    write_key_file(tmp_path / "shop.key", SHOP)
    monkeypatch.setenv("CORFU_KEY", str(tmp_path / "shop.key"))
    assert find_key() == SHOP
    with pytest.raises(UsageError, match=r"role writer: give cluster\.key"):
        find_cluster_keys()
    write_key_file(tmp_path / "new.key", NEW)
    assert find_cluster_keys(tmp_path / "new.key") == (NEW,)
    with pytest.raises(UsageError, match="No such file"):
        find_key(tmp_path / "absent")


def test_text_in_place_of_a_path_is_refused_and_in_no_traceback():
    with pytest.raises(UsageError, match="name the file") as refusal:
        find_key(SHOP.text())
    assert SHOP.text() not in "".join(traceback.format_exception(refusal.value))
