#!/usr/bin/env bash
# Checks the files in dashboards/: their form, their names against those that the product exports, and the rules with
# promtool. incidents/run.py checks them on services under load. Needs Node.js 26, which
# `tests/run.sh dashboards` provides.
#
#   ./verify.sh    ORDERS=path/of/orders saves the build; the examples `leader` and `faulty_job` have to be beside it
#   MUTANTS=yes ./verify.sh    also checks that the tests of the rules find deliberate defects, which takes minutes
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../.." && pwd)
dashboards=$root/dashboards
tools=$here/verify
work=$(mktemp -d)
servers=()
running=
failed=0
trap 'kill "${servers[@]}" $running 2>/dev/null || true; wait; rm -rf "$work"' EXIT
trap 'exit 130' INT TERM
# promtool spends much of its time collecting garbage.
export GOGC=800

start() { # COMMAND...
    env -u REDIS_URL "$@" >>"$work/servers.log" 2>&1 &
    servers+=($!)
}

# check NAME COMMAND...: runs it and prints the result; its output is shown if it fails.
check() {
    local name=$1 start=$SECONDS status=0
    shift
    # In the background, so that a signal ends the script at once.
    "$@" <&0 >"$work/log" 2>&1 &
    running=$!
    wait "$running" || status=$?
    running=
    if [ "$status" -eq 0 ]; then
        echo "ok    $name: $(grep . "$work/log" | tail -n 1 | cut -c 1-150) ($((SECONDS - start)) s)"
    else
        echo "FAIL  $name"
        sed -n '1,60s/^/        /p' "$work/log"
        failed=$((failed + 1))
    fi
}

fetch() { # URL
    for _ in $(seq 300); do curl -sf "$1" && return; sleep 0.1; done
    echo "nothing answers at $1" >&2
    cat "$work/servers.log" >&2
    exit 1
}

free_ports() { # HOW_MANY
    python3 -c 'import socket, sys
s = [socket.create_server(("127.0.0.1", 0)) for _ in range(int(sys.argv[1]))]
print(*(x.getsockname()[1] for x in s))' "$1"
}

install_missing() {
    "$root/tests/install.sh" promtool=prometheus python3=python3 jq=jq curl=curl \
        prometheus-alertmanager=prometheus-alertmanager
    if ! cmp -s "$tools/package-lock.json" "$tools/node_modules/.installed"; then
        npm --prefix "$tools" ci --engine-strict --ignore-scripts --no-audit --no-fund
        cp "$tools/package-lock.json" "$tools/node_modules/.installed"
    fi
    echo "all installed"
}

check "programs are installed" install_missing
if [ -z "${ORDERS:-}" ]; then
    ORDERS=$(cd "$root" && cargo build --quiet --example orders --example leader --example faulty_job --all-features --message-format json |
        jq -r 'select(.target.name == "orders" and .executable != null).executable')
fi
boards=("$dashboards/tower-lock-overview.json" "$dashboards/tower-lock-detail.json")

check "dashboards are generated" python3 "$dashboards/generate.py" --check
check "navigation" python3 "$tools/navigation.py" "$dashboards"
check "promtool check rules" promtool check rules --lint=all --lint-fatal "$dashboards"/tower-lock.{rules,alerts,latency-slo}.yml
check "promtool test rules" promtool test rules "$here"/rules/*.yml
check "short and lasting failures" python3 "$tools/durations.py" "$dashboards/tower-lock.alerts.yml"
check "latency objective of 1 s" python3 "$tools/whole_edge.py" "$dashboards/tower-lock.latency-slo.yml"
check "Alertmanager's routes" python3 "$tools/paging.py" "$dashboards"
check "Grafana's types" node "$tools/typecheck.mjs" "${boards[@]}"
check "compose stack" node "$tools/compose.mjs" "$root/examples/observability" "$work"

# What instances export before their first request. Prometheus only parses the queries.
read -r orders_port leader_port job_port prometheus_port < <(free_ports 4)
prometheus=http://127.0.0.1:$prometheus_port
start "$ORDERS" --listen "127.0.0.1:$orders_port"
start "$(dirname "$ORDERS")/leader" --listen "127.0.0.1:$leader_port"
start "$(dirname "$ORDERS")/faulty_job" --listen "127.0.0.1:$job_port"
start prometheus --config.file=/dev/null --storage.tsdb.path="$work/data" --web.listen-address="127.0.0.1:$prometheus_port"
fetch "$prometheus/-/ready" >/dev/null
fetch "http://127.0.0.1:$orders_port/metrics" >"$work/cold.txt"
check "promtool check metrics" promtool check metrics <"$work/cold.txt"
fetch "http://127.0.0.1:$leader_port/metrics" | grep tower_lock_leader >>"$work/cold.txt"
fetch "http://127.0.0.1:$job_port/metrics" | grep tower_lock_job_ >>"$work/cold.txt"
check "names" python3 "$tools/names.py" "$root" "$work/cold.txt"
check "dashboard lint" python3 "$tools/lint.py" "$prometheus" "$work/cold.txt" "${boards[@]}"
check "each event counts once" python3 "$tools/counts.py" "$work/cold.txt" "${boards[@]}"
check "each event is marked" python3 "$tools/marks.py" "${boards[@]}"
check "worst value of each step" python3 "$tools/gauges.py" "$work/cold.txt" "${boards[@]}"
check "instances that do not answer" python3 "$tools/silent.py" "${boards[0]}"
check "tiles" python3 "$tools/tiles.py" "${boards[@]}"
check "length and cost" python3 "$tools/limits.py" "$work/cold.txt" "$dashboards"

if [ -n "${MUTANTS:-}" ]; then
  check "defects in rules" python3 "$tools/mutate_rules.py" "$dashboards"
fi
echo "$SECONDS s, $failed checks failed"
exit $((failed > 0))
