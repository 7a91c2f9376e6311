"""No code decides by the text of a message, except `corfu/refusals.py`."""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
FOLDERS = ("archiver", "corfu", "gateway", "sequencer", "storage_units", "tools")

EXEMPT = ("corfu/refusals.py", "tools/lab/sim/")
"""The simulator is a test: it checks the texts that operators see."""

FOREIGN_TEXTS = {
    # The errors of the object store's library and of tomllib.
    ("s3.py", "_explain"),
    ("s3.py", "_is_temporary"),
    ("s3_credentials.py", "_explain"),
    ("deploy_toml.py", "_syntax_fix"),
    ("deploy_toml.py", "load_toml"),
    # The texts that an operator passes to `--ignore`.
    ("rolling_restart.py", "_healthy_status"),
}
"""The functions that interpret texts from outside the product, by file name."""

_ERROR_NAMES = {"cause", "error", "exception", "failure"}
_TEXT_NAMES = {"detail", "last_error", "problem", "reason", "refusal"}
_TEXT_ATTRIBUTES = _TEXT_NAMES | {"error", "stderr"}
_CONVERSIONS = {"casefold", "lower", "strip"}
_METHODS = {"endswith", "find", "index", "partition", "rpartition", "split", "startswith"}
_PATTERN_METHODS = {"findall", "fullmatch", "match", "search"}


def is_constant_text(node):
    match node:
        case ast.Constant(str(text)):
            return bool(text)
        case ast.Name(name):
            return name.isupper()
    return isinstance(node, ast.JoinedStr)


class Function:
    """The variables of a function that hold an exception, or the text of a message."""

    def __init__(self, function):
        self.nodes = list(ast.walk(function))
        caught = {each.name for each in self.nodes if isinstance(each, ast.ExceptHandler)}
        self.errors, self.texts = _ERROR_NAMES | caught, set(_TEXT_NAMES)
        for node in self.nodes:
            match node:
                case ast.Assign([ast.Name(name)], value) | ast.NamedExpr(ast.Name(name), value):
                    if self.is_text(value):
                        self.texts.add(name)

    def is_text(self, node):
        match node:
            case ast.Call(ast.Name("str" | "repr"), [ast.Name(name)]):
                return name in self.errors
            case ast.Call(ast.Attribute(value, method)) if method in _CONVERSIONS:
                return self.is_text(value)
            case ast.Attribute(owner, "text"):
                return self.is_text(owner)
            case ast.Attribute(_, name):
                return name in _TEXT_ATTRIBUTES
            case ast.Name(name):
                return name in self.texts
        return False

    def is_match(self, node):
        match node:
            case ast.Compare(_, [ast.In() | ast.NotIn()], [right]):
                return self.is_text(right)
            case ast.Compare(left, [ast.Eq() | ast.NotEq()], [right]):
                is_built = isinstance(right, ast.Call) and not self.is_text(right)
                return (self.is_text(left) and (is_constant_text(right) or is_built)) or (
                    is_constant_text(left) and self.is_text(right)
                )
            case ast.Call(ast.Attribute(owner, method), arguments):
                is_lookup = method == "get" and is_constant_text(owner)
                if is_lookup or method in _PATTERN_METHODS:
                    return any(map(self.is_text, arguments))
                return method in _METHODS and self.is_text(owner)
        return False


def matching_functions(source):
    """Return the names of the functions that search or compare the text of a message."""
    found = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            function = Function(node)
            if any(map(function.is_match, function.nodes)):
                found.add(node.name)
    return found


@pytest.mark.more
def test_only_refusals_interprets_the_texts_of_the_product():
    """Raise an exception of its own type instead, or give the leader's refusal a code."""
    found = {
        (path.name, name)
        for folder in FOLDERS
        for path in (ROOT / folder).rglob("*.py")
        if not path.relative_to(ROOT).as_posix().startswith(EXEMPT)
        for name in matching_functions(path.read_text())
    }
    assert found == FOREIGN_TEXTS


@pytest.mark.parametrize(
    ("code", "is_match"),
    [
        ('"replace" in str(error)', True),
        ("str(error).endswith(_IS_FULL)", True),
        ('text = str(error).lower(); "full" in text', True),
        ('re.search("full", reply.detail)', True),
        ('"no such command" in done.error.lower()', True),
        ('problem.startswith("lost")', True),
        ("problem.text != NO_ARCHIVER", True),
        ("outcome.reason == retention_refusal(name)", True),
        ("_REFUSALS.get(outcome.reason)", True),
        ("reply.reason is Reason.BUSY", False),
        ("reply.reason in (Reason.BUSY, Reason.DAMAGED)", False),
        ("problem != str(error)", False),
        ('log(f"failed: {error}")', False),
    ],
)
def test_check_recognizes_a_decision_by_text(code, is_match):
    assert matching_functions(f"def f():\n    {code}") == ({"f"} if is_match else set())
