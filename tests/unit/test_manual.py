"""The README and the pages under docs/ follow the rules for documentation in CONTRIBUTING.md."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
README = (ROOT / "README.md").read_text()
PAGES = {path.relative_to(DOCS).as_posix(): path.read_text() for path in DOCS.rglob("*.md")}
CONTENTS = PAGES.pop("README.md")

README_LINES_MAX = 150
README_WIDTH_MAX = 120
INTRODUCTION_SENTENCES_MAX = 3

PAGES_ABOUT_RELEASES = {
    "operate/upgrades.md",
    "internals/formats.md",
    "internals/protocol.md",
    "internals/messages.md",
    "internals/rules-appends.md",
    "internals/rules-operations.md",
    "internals/rules-consumers.md",
    "internals/rules-transactions.md",
    "internals/rules-archive.md",
    "internals/rules-network.md",
}
RELEASE = re.compile(
    r"""\b(
        releases?\s\d+\b
        | (?<!\.)0\.1\.\d+(?!\.\d)  # a version, but not a part of an IP address
        | a2c3329 | 038a95d | 3368f5f | 8c6af61 | 52516c6 | 833f009
    )""",
    re.VERBOSE | re.IGNORECASE,
)


def listed_pages(text):
    """Return the pages under docs/ that the rows of the contents link in their first cells."""
    return re.findall(r"^\| \[[^]]+\]\((\w[^)]*)\)", text, re.MULTILINE)


def begins_with_example(text):
    """Return True if only headings and a few sentences come before the first code block."""
    head, fence, _ = re.sub(r"<!--.*?-->\s*", "", text, flags=re.DOTALL).partition("\n```")
    title, _, introduction = head.partition("\n")
    sentences = re.split(r"[.?!]\s+", re.sub(r"`[^`]*`", "code", introduction).strip())
    return (
        bool(fence)
        and title.startswith("# ")
        and not re.search(r"^[-|] ", introduction, re.MULTILINE)
        and len(sentences) <= INTRODUCTION_SENTENCES_MAX
    )


def test_contents_list_every_page_once():
    assert sorted(listed_pages(CONTENTS)) == sorted(PAGES)


def test_contents_have_one_section_for_each_folder():
    sections = CONTENTS.split("\n## ")[1:]
    folders = [sorted({Path(page).parent for page in listed_pages(each)}) for each in sections]
    assert sorted(folders) == [[folder] for folder in sorted({Path(page).parent for page in PAGES})]


def test_every_page_begins_with_an_example():
    assert [page for page, text in PAGES.items() if not begins_with_example(text)] == []


def test_readme_is_short():
    lines = README.splitlines()
    assert len(lines) <= README_LINES_MAX
    assert [line for line in lines if len(line) > README_WIDTH_MAX] == []


def test_only_the_pages_about_releases_mention_them():
    pages = {**PAGES, "README.md": CONTENTS, "../README.md": README}
    mentions = [
        f"{page}: {mention[0]}"
        for page, text in pages.items()
        if page not in PAGES_ABOUT_RELEASES
        for mention in RELEASE.finditer(text)
    ]
    assert mentions == []


def test_pages_for_users_describe_only_the_present_release():
    history = re.compile(r"(earlier|older|previous)\s(release|version)", re.IGNORECASE)
    pages = [page for page in PAGES if not page.startswith("internals/")]
    assert {page for page in pages if history.search(PAGES[page])} <= PAGES_ABOUT_RELEASES
