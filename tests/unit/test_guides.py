"""The README lists every guide."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
GUIDES = sorted((ROOT / "docs").glob("*.md"))


def test_readme_lists_every_guide():
    index = (ROOT / "README.md").read_text().partition("\n## Documentation\n")[2]
    assert [guide.name for guide in GUIDES if f"(docs/{guide.name})" not in index] == []
