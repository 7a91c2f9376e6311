"""Rules, their implications, and quotas."""

import random

import pytest

import corfu
from corfu.cluster.rights import (
    CLUSTER_NAME,
    Operation,
    QuotaChange,
    QuotaKind,
    Quotas,
    ResourceType,
    Rule,
    RuleSet,
    quotas_in_force,
)
from corfu.keys import ClusterKey, Role, parse_key

TOPIC, GROUP = ResourceType.TOPIC, ResourceType.GROUP
IMPLIED_BY = {
    Operation.DESCRIBE: (Operation.READ, Operation.WRITE, Operation.DELETE, Operation.ALTER),
    Operation.DESCRIBE_CONFIGS: (Operation.ALTER_CONFIGS,),
}


def test_rule_set_agrees_with_a_scan_of_its_rules():
    rng = random.Random(1)
    names = ["a", "ab", "abc", "a*", "b", "*", "é"]
    for _ in range(60):
        rules = [
            Rule(rng.choice((TOPIC, GROUP)), rng.choice(names), rng.random() < 0.5, operation)
            for operation in rng.choices(list(Operation), k=rng.randrange(5))
        ]
        rule_set = RuleSet(rules)
        for operation in Operation:
            enough = (operation, Operation.ALL, *IMPLIED_BY.get(operation, ()))
            granting = [r for r in rules if r.resource_type is TOPIC and r.operation in enough]
            assert rule_set.allows_any(operation, TOPIC) == bool(granting)
            for name in (*names, "", "abcd", "*x"):
                expected = any(
                    name.startswith(r.name) if r.prefixed else r.name in (name, "*")
                    for r in granting
                )
                assert rule_set.allows(operation, TOPIC, name) == expected, (rules, operation, name)


@pytest.mark.parametrize(
    ("pattern", "name", "prefixed"), [("a", "a", False), ("a.*", "a.", True), ("*", "*", False)]
)
def test_pattern_ending_in_a_star_is_a_prefix(pattern, name, prefixed):
    rule = Rule.of_pattern(TOPIC, pattern, Operation.READ)
    assert (rule.name, rule.prefixed, rule.pattern) == (name, prefixed, pattern)


def test_only_idempotent_write_is_accepted_on_the_cluster_and_has_no_effect():
    rule = Rule(ResourceType.CLUSTER, CLUSTER_NAME, False, Operation.IDEMPOTENT_WRITE)
    assert rule.problem() is None
    assert not RuleSet([rule]).allows(rule.operation, rule.resource_type, rule.name)
    assert (
        "no rights on the cluster" in Rule(rule.resource_type, "*", False, Operation.ALL).problem()
    )


@pytest.mark.parametrize("name", ["", "a\n", "\0", "é" * 128, "\ud800"])
def test_rule_with_an_invalid_name_has_a_problem(name):
    assert "1 to 255 bytes" in Rule(TOPIC, name, False, Operation.READ).problem()


def test_quotas_fall_back_to_the_defaults_one_by_one():
    own, defaults = Quotas(1, None, 0), Quotas(5, 7, None)
    assert quotas_in_force(own, defaults, is_tenant=True) == Quotas(1, 7, 0)
    assert quotas_in_force(Quotas(), defaults, is_tenant=True) == Quotas(5, 7, 1000)
    assert quotas_in_force(own, Quotas(), is_tenant=False) == Quotas(1, None, None)
    assert QuotaChange(QuotaKind.PARTITIONS, 0).problem() is None
    assert "cannot be 0" in QuotaChange(QuotaKind.FETCH, 0).problem()


@pytest.mark.rule("password-only")
def test_connect_with_a_tenant_key_fails_before_sending(tmp_path):
    key = ClusterKey.of(b"cluster1", bytes(32)).key(Role.TENANT, 7)
    assert parse_key(key.text()) == key
    file = tmp_path / "shop.key"
    file.touch(0o600)
    file.write_text(key.text())
    for given in (key, key.text(), file):
        with pytest.raises(corfu.AccessError, match="only as the password at a gateway") as raised:
            corfu.connect("127.0.0.1:9", key=given)
        assert key.text() not in str(raised.value)
