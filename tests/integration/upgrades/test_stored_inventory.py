"""A deployment's manifests follow from its cluster file and its stored inventory of version 2."""

import yaml

from corfu.tools.cli.deployment.deploy_file import load_inventory, open_deployment, platform_of
from corfu.tools.cli.deployment.programs import Access
from tests.integration.releases import unpacked


def test_manifests_are_generated_from_the_inventory_alone(tmp_path):
    folder = unpacked("inventory", tmp_path) / "shop"
    assert [each.name for each in folder.iterdir()] == ["servers.json"]
    how = platform_of(folder, None)
    deployment = open_deployment(folder.with_suffix(".toml"), how, folder, Access())
    inventory = load_inventory(deployment, folder)
    assert inventory.fixed == deployment.fixed_settings()
    deployment.write(inventory, inventory.servers[0].cluster)
    objects = list(yaml.safe_load_all((folder / "kubernetes.yaml").read_text()))
    sets = {e["metadata"]["name"]: e["spec"] for e in objects if e["kind"] == "StatefulSet"}
    assert {name: (e["ordinals"]["start"], e["replicas"]) for name, e in sets.items()} == {
        "shop-sequencer": (1, 3),
        "shop-chain-0": (1, 3),
        "shop-spare": (4, 1),
        "shop-archiver": (1, 3),
    }
    (secret,) = (each for each in objects if each["kind"] == "Secret")
    assert secret["stringData"] == {"token": "stored"}
