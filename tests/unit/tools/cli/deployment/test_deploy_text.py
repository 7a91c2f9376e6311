"""Users' text stays text in the generated files, and the files with secrets are private."""

import pytest
import yaml

from corfu.tools.cli.deployment.deploy_plan import parse_plan
from corfu.tools.cli.deployment.deploy_toml import PlanError
from corfu.tools.cli.deployment.yaml_files import yaml_text
from tests.unit.tools.cli.deployment.generated_files import generate

MIRROR = '[mirrors.no]\nfrom = "east:9700"\nstreams = ["1"]\n'


def cluster_file(more=""):
    roles = "replica", "gateway", "kinesis", "pulsar", "archiver", "console", "backup"
    return (
        f'copies = 1\nkeys = true\nbackup_store = "s3://bucket/backup"\n{more}\n[machines]\n'
        f"db1 = {{units = 1, {', '.join(f'{role} = true' for role in roles)}}}\n"
    )


def leaves(value, path=()):
    if isinstance(value, dict | list):
        for key, each in value.items() if isinstance(value, dict) else enumerate(value):
            yield from leaves(each, (*path, key))
    else:
        yield path, value


def types_in(tmp_path, how, name, word):
    more = f'image = "{word}"\n[kubernetes]\nnamespace = "{word}"\nstorage_class = "{word}"\n'
    text = cluster_file(more=more + MIRROR).replace("units", 'mirrors = ["no"], units')
    generate(tmp_path, text, how, "--folder", str(tmp_path / name))
    (file,) = (tmp_path / name).rglob("*.yaml")
    documents = list(yaml.load_all(file.read_text(), yaml.CSafeLoader))
    return {path: type(value) for path, value in leaves(documents)}


@pytest.mark.parametrize("how", ["kubernetes", "compose"])
@pytest.mark.parametrize(("name", "word"), [("no", "2024"), ("null", "true")])
def test_names_that_look_like_other_yaml_types_stay_strings(tmp_path, how, name, word):
    assert types_in(tmp_path, how, name, word) == types_in(tmp_path, how, "shop", "plain")


@pytest.mark.parametrize("word", ["y", "1e3", "-1e3", ".1e3", "0o7", "-0o7"])
def test_words_that_only_kubernetes_reads_as_other_types_are_quoted(word):
    assert yaml_text("", [{"name": word}]) == f'name: "{word}"\n'


@pytest.mark.parametrize(
    "text",
    [
        cluster_file().replace("units", 'gateway_advertise = "[fe80::1%a --open]:9092", units'),
        cluster_file(more=MIRROR.replace("east", "[fe80::1%$HOME]")),
        cluster_file(more="image = '${IMAGE}'"),
        cluster_file(more="image = 'a\"b'"),
    ],
)
def test_text_that_a_service_file_would_interpret_is_refused(text):
    with pytest.raises(PlanError, match=r"(gateway_advertise|from|image) must be"):
        parse_plan(text)


@pytest.mark.parametrize("how", ["systemd", "compose", "kubernetes"])
def test_every_file_with_a_key_or_a_token_is_private(tmp_path, how):
    folder, _ = generate(tmp_path, cluster_file(), how)
    marks = "corfu-key-", "CORFU_CONSOLE_TOKEN=", "\n  token: ", "PRIVATE KEY"
    files = (each for each in folder.rglob("*") if each.is_file())
    secret = [each for each in files if any(mark in each.read_text() for mark in marks)]
    assert len(secret) >= 3
    assert [each for each in secret if each.stat().st_mode & 0o077] == []
