"""Checks titles and links of the published Markdown. Reads the package's file names from stdin."""

import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path

# The folders whose pages rustdoc shows too.
MANUAL = ("guide/", "reference/")


def prose(page: str) -> str:
    return re.sub(r"(?ms)^ *```.*?^ *```", "", Path(page).read_text(encoding="utf-8"))


def anchors(page: str) -> set[str]:
    headings = re.findall(r"(?m)^#+ (.*)", prose(page))
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def mistakes(page: str, published: set[str]) -> Iterator[str]:
    text = prose(page)
    if not text.startswith("# ") or "\n# " in text:
        yield "the first line, and no other, must be a title: '# …'"
    text = re.sub(r"`[^`]*`", lambda code: re.sub(r"[][]", "", code[0]), text)
    inline = re.findall(r"\]\(([^)]*)\)", text)
    defined = dict(re.findall(r"(?m)^\[([^]]+)\]: (\S+)", text))
    for name, label in re.findall(r"\[([^]]+)\](?:\[([^]]*)\])?(?!\()", text):
        if (label or name) not in defined:
            yield f"[{label or name}] has no target"
    for link in [*inline, *defined.values()]:
        if link.startswith(("http://", "https://")):
            continue
        path, _, anchor = link.partition("#")
        target = os.path.normpath(Path(page).parent / path) if path else page
        if target not in published:
            yield f"{link} is not a file of the package"
        elif anchor and anchor not in anchors(target):
            yield f"{link} names no heading"
        elif path and page.startswith(MANUAL):
            name = Path(link).name.replace(".md", "")
            if link in inline or defined.get(name) != link or not target.startswith(MANUAL):
                yield f"rustdoc cannot follow {link}: write [text][{name}] and '[{name}]: {link}'"
            elif f'"{name}"' not in Path("src/lib.rs").read_text(encoding="utf-8"):
                yield f"rustdoc cannot follow {link}: add it to the list in src/lib.rs"


def main() -> None:
    published = set(sys.stdin.read().splitlines())
    for needed in ["README.md", "dashboards/tower-lock-overview.json", "dashboards/tower-lock.alerts.yml"]:
        assert needed in published, f"the package lacks {needed}"
    pages = sorted(name for name in published if name.endswith(".md"))
    found = [f"{page}: {mistake}" for page in pages for mistake in mistakes(page, published)]
    print(*found, f"{len(found)} mistakes in {len(pages)} pages", sep="\n")
    sys.exit(bool(found))


if __name__ == "__main__":
    main()
