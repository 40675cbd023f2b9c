#!/usr/bin/env python3
"""Checks that the links between the dashboards keep the reader's selection, and that the runbook says where a hidden panel is.

usage: navigation.py DASHBOARDS_DIR
"""
import json
import pathlib
import re
import sys
from collections.abc import Iterator

from prometheus import panels


def variables(board: dict) -> dict[str, dict]:
    return {variable["name"]: variable for variable in board["templating"]["list"]}


def linked_boards(board: dict, boards: list[dict]) -> Iterator[dict]:
    """The dashboards to which the links at the top of `board` pass its variables."""
    for link in board["links"]:
        if link["type"] == "dashboards" and link["includeVars"]:
            yield from (other for other in boards if other is not board and set(link["tags"]) <= set(other["tags"]))


def lost_selections(source: dict, target: dict) -> Iterator[str]:
    """Grafana keeps a value from the URL even if the variable does not offer it, so a query can ask for a lock named "All".

    A variable without `multi` keeps at most one of several values. See setOptionFromUrl in Grafana's
    public/app/features/variables/state/actions.ts, and MultiValueVariable.ts in @grafana/scenes.
    """
    for name, sent in variables(source).items():
        received = variables(target).get(name)
        if received is None or sent["skipUrlSync"] or received["skipUrlSync"]:
            yield f"does not pass ${name}"
            continue
        if sent["includeAll"] and not received["includeAll"]:
            yield f"passes All to ${name}, which has no such option"
        if sent["multi"] and not received["multi"]:
            yield f"passes several values to ${name}, which takes one"


def problems_of_links(boards: list[dict]) -> Iterator[str]:
    for source in boards:
        targets = list(linked_boards(source, boards))
        if not targets:
            yield f"{source['uid']} has no link that passes its variables"
        for target in targets:
            yield from (f"the link from {source['uid']} to {target['uid']} {problem}" for problem in lost_selections(source, target))


def problems_of_data_links(boards: list[dict]) -> Iterator[str]:
    """Grafana inserts a label's value into a URL as it is, so `tax+fees` would arrive as `tax fees`."""
    labels = [(panel["title"], label) for board in boards for panel in panels(board)
              for link in panel["fieldConfig"]["defaults"].get("links", [])
              for label in re.findall(r"\$\{(__field\.[^}]*)\}", link["url"])]
    assert labels, "no link passes a label"
    yield from (f"the link of '{title}' does not encode {label}" for title, label in labels if not label.endswith(":percentencode"))


def problems_of_runbook(runbook: str, boards: list[dict]) -> Iterator[str]:
    """A collapsed row hides its panels, so each mention has the form `*Panel* (row *Row*)`."""
    row_of = {panel["title"]: row["title"] for board in boards for row in board["panels"] if row.get("collapsed")
              for panel in row["panels"]}
    prose = re.sub(r"```.*?```|`[^`]*`|\*\*", "", runbook, flags=re.DOTALL)
    mentions = 0
    for match in re.finditer(r"\*(\w[^*]*)\*(?:\s+\(row\s+\*([^*]+)\*\))?", prose):
        title, row = (" ".join(text.split()) for text in match.groups(""))
        mentions += title in row_of
        if title in row_of and row != row_of[title]:
            yield f"RUNBOOK.md: write *{title}* (row *{row_of[title]}*)"
        if title not in row_of and row:
            yield f"RUNBOOK.md names a row for *{title}*, but no collapsed row has that panel"
    assert mentions, "the runbook names its panels in another form"


def main() -> None:
    folder = pathlib.Path(sys.argv[1])
    boards = [json.loads(path.read_text()) for path in sorted(folder.glob("tower-lock-*.json"))]
    assert boards, f"{folder} has no dashboards"
    problems = [*problems_of_links(boards), *problems_of_data_links(boards),
                *problems_of_runbook((folder / "RUNBOOK.md").read_text(), boards)]
    print("\n".join(problems))
    print(f"{len(boards)} dashboards, {len(problems)} problems")
    sys.exit(bool(problems))


if __name__ == "__main__":
    main()
