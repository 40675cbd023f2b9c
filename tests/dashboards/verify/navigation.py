#!/usr/bin/env python3
"""Checks that the links between the dashboards keep the reader's selection.

usage: navigation.py DASHBOARDS_DIR
"""
import json
import pathlib
import sys
from collections.abc import Iterator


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


def main() -> None:
    folder = pathlib.Path(sys.argv[1])
    boards = [json.loads(path.read_text()) for path in sorted(folder.glob("tower-lock-*.json"))]
    assert boards, f"{folder} has no dashboards"
    problems = list(problems_of_links(boards))
    print("\n".join(problems))
    print(f"{len(boards)} dashboards, {len(problems)} problems")
    sys.exit(bool(problems))


if __name__ == "__main__":
    main()
