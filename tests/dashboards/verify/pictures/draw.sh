#!/usr/bin/env bash
# usage: draw.sh FRAMES.json DASHBOARDS_DIR
# Draws overview.png, overview-top.png and detail.png there, from the query results in FRAMES.json.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
frames=$1
out=$2
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$here"
programs=(chromium=chromium pngquant=pngquant pamcut=netpbm jq=jq)
[[ $(fc-list) == *Inter* ]] || programs+=(Inter=fonts-inter)
../../../install.sh "${programs[@]}"
[ -d node_modules/@grafana/ui ] || npm ci --engine-strict --ignore-scripts --legacy-peer-deps --no-audit --no-fund
echo 'export default {}; export const editor = {}, languages = {};' >"$work/empty.js"
node_modules/@esbuild/linux-x64/bin/esbuild main.jsx --bundle --minify --format=iife --jsx=automatic --log-level=error \
    --loader:.svg=dataurl --loader:.woff2=dataurl --loader:.ttf=empty --outfile="$work/bundle.js" \
    --alias:monaco-editor="$work/empty.js" --alias:react-monaco-editor="$work/empty.js" \
    '--define:process.env.NODE_ENV="production"' --define:global=window
cat >"$work/page.html" <<'HTML'
<!doctype html><meta charset="utf-8"><body style="margin:0;background:#111217"><link rel="stylesheet" href="bundle.css">
<div id="root"></div><script>window.__grafana_public_path__ = "";</script>
<script src="input.js"></script><script src="bundle.js"></script>
HTML
sandbox=()
[ "$(id -u)" -ne 0 ] || sandbox=(--no-sandbox)
for name in overview detail; do
    board=$work/board.json
    # Opens the row of jobs, and moves the rows below it down.
    jq '(first(.panels[] | select(.title == "Jobs")) // null) as $jobs | if $jobs == null then . else
        .panels |= map(if .gridPos.y > $jobs.gridPos.y then .gridPos.y += $jobs.panels[0].gridPos.h else . end) + $jobs.panels end' \
        "$out/tower-lock-$name.json" >"$board"
    jq -n --slurpfile d "$board" --slurpfile f "$frames" '{dashboard: $d[0], data: $f[0]}' | sed '1s/^/window.INPUT = /' >"$work/input.js"
    height=$(jq '([.panels[].gridPos | .y + .h] | max) * 36 + 60' "$board")
    nice chromium --headless=new "${sandbox[@]}" --no-first-run --disable-background-networking --disable-component-update \
        --disable-sync --disable-quic --disable-gpu --hide-scrollbars --allow-file-access-from-files \
        --user-data-dir="$work/profile" --window-size="1600,$height" --virtual-time-budget=8000 \
        --screenshot="$work/$name.png" "file://$work/page.html" >"$work/chromium.log" 2>&1 || { cat "$work/chromium.log"; exit 1; }
    pngquant --force --speed 1 --output "$out/$name.png" 96 "$work/$name.png"
done
# The crate's README shows the first two rows. 36 and 52 are ROW and HEADER in main.jsx.
height=$(jq '[.panels[] | select(.type == "row")][2].gridPos.y * 36 + 52' "$out/tower-lock-overview.json")
pngtopam "$out/overview.png" | pamcut -height "$height" | pnmtopng >"$out/overview-top.png"
ls -l "$out"/{overview,overview-top,detail}.png
