"""Reads `cargo metadata`, and fails unless each dependency has the version that Cargo.toml names.

Cargo takes a later one if the named one is yanked or does not exist.
"""

import json
import sys

metadata = json.load(sys.stdin)
packages = {package["id"]: package for package in metadata["packages"]}
root = metadata["resolve"]["root"]
direct = next(node["dependencies"] for node in metadata["resolve"]["nodes"] if node["id"] == root)
chosen = {(packages[one]["name"], packages[one]["version"].partition("+")[0]) for one in direct}
named = {
    (one["name"], ".".join(f"{one['req'].removeprefix('^')}.0.0".split(".")[:3]))
    for one in packages[root]["dependencies"]
}
if named != chosen:
    sys.exit(f"Cargo.toml names {sorted(named - chosen)}, but the lowest usable are {sorted(chosen - named)}")
