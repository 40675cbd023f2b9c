#!/usr/bin/env python3
"""Changes the latency objective to 1 s as its comment says, and checks it with both spellings of that edge.

usage: whole_edge.py tower-lock.latency-slo.yml
"""
import json
import pathlib
import re
import subprocess
import sys
import tempfile

HISTOGRAM = "tower_lock_acquire_duration_seconds"
FIRING = 'group by (lock) (ALERTS{alertname="TowerLockLatencyBudgetBurn",alertstate="firing"})'


def case(suffix: str) -> dict[str, object]:
    """Each lock gets 100 requests a minute. Half of those for `slow` take 2 s, and the others under 1 s."""
    series = []
    for lock, within_1_s in (("slow", 50), ("fast", 100)):
        labels = f'job="shop",lock="{lock}",outcome="acquired"'
        series.append({"series": f"{HISTOGRAM}_count{{{labels}}}", "values": "0+100x10"})
        for edge, count in ((f"1{suffix}", within_1_s), ("1.1", within_1_s), (f"10{suffix}", 100)):
            series.append({"series": f'{HISTOGRAM}_bucket{{{labels},le="{edge}"}}', "values": f"0+{count}x10"})
    expected = {"expr": FIRING, "eval_time": "10m", "exp_samples": [{"labels": '{lock="slow"}', "value": 1}]}
    return {"name": f"the edge is stored as 1{suffix}", "interval": "1m", "input_series": series, "promql_expr_test": [expected]}


def main() -> None:
    rules = pathlib.Path(sys.argv[1]).read_text()
    [matcher] = re.findall(r'^#.* (le=~?"[^"]+")', rules, re.MULTILINE)
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        (folder / "rules.yml").write_text(rules.replace('le="0.25"', matcher))
        (folder / "test.yml").write_text(json.dumps({"rule_files": ["rules.yml"], "tests": [case(""), case(".0")]}))
        sys.exit(subprocess.call(["promtool", "test", "rules", folder / "test.yml"]))


if __name__ == "__main__":
    main()
