"""Shared by the checks: queries to Prometheus, and reading the dashboards."""
import json
import urllib.error
import urllib.parse
import urllib.request


class Prometheus:
    def __init__(self, url):
        self.url = url

    def get(self, path, **parameters):
        query = urllib.parse.urlencode(parameters, doseq=True)
        try:
            with urllib.request.urlopen(f"{self.url}{path}?{query}") as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            return json.load(error)


def panels(dashboard):
    """All panels, those of collapsed rows included."""
    everything = [panel for top in dashboard["panels"] for panel in (top, *top.get("panels", []))]
    return [panel for panel in everything if panel["type"] != "row"]


def read_exceptions(path):
    """{selector: reason} of exceptions.txt: `selector  # reason`."""
    entries = {}
    for line in open(path):
        if line.strip() and not line.startswith("#"):
            selector, _, reason = line.partition("  # ")
            assert reason.strip(), f"no reason: {line}"
            entries[selector.strip()] = reason.strip()
    return entries
