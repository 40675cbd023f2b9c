#!/usr/bin/env python3
"""Makes rules run faster: every window, wait and offset is divided by FACTOR. Thresholds stay as they are, except for the age
of the oldest hold and the delays of a job, which are times too.

usage: squeeze.py RULES.yml OUT.yml FACTOR
"""
import re
import sys

SECONDS = {"m": 60, "h": 60 * 60, "d": 24 * 60 * 60}

source, out, factor = sys.argv[1:]
FACTOR = int(factor)


def squeeze(match):
    return f"{match[1]}{int(match[2]) * SECONDS[match[3]] // FACTOR}s{match[4]}"


text = open(source).read()
text = re.sub(r"([\[:])(\d+)([mhd])()(?=[\]:])", squeeze, text)  # [5m], and both parts of [1d:5m]
text = re.sub(r"( offset )(\d+)([mhd])(\b)", squeeze, text)
text = re.sub(r"(_seconds(?::max)?(?:\[\w+\])?\)? [<>] )([1-9]\d*)", lambda match: f"{match[1]}{int(match[2]) // FACTOR}", text)
text = re.sub(r"(\n +(?:for|keep_firing_for): )(\d+)([mhd])(\n)", squeeze, text)
open(out, "w").write(text)
