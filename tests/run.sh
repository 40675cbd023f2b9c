#!/usr/bin/env bash
# Checks the crate. Needs Rust and a C compiler, and installs other programs with sudo apt-get.
#
#   tests/run.sh           the tests, with real servers
#   tests/run.sh --checks  what continuous integration runs after the tests; needs micromamba
#   tests/run.sh --all     both, and the steps for a release
#   tests/run.sh STEP...   only these; CONTRIBUTING.md says what each one checks
#
# A step that fails does not stop the others. With --install as the first argument, the script only
# installs the programs of the steps. Nothing else needs root.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit
command -v cargo >/dev/null || { echo "the checks need Rust: cargo is not on the PATH" >&2; exit 1; }
source tests/steps/all.sh

# `waiting` steps mostly wait. `compiling` steps have no time limits, and use the processor
# meanwhile. `alone` steps need the processor and have time limits.
waiting=(dashboards)
compiling=(format lints scripts links docs features interleavings model)
alone=(members upgrade timing chaos)
checks=("${waiting[@]}" "${compiling[@]}" "${alone[@]}")
# A release needs more.
release_waiting=(incidents own-exporter)
release_compiling=(licences fuzz-targets package tool applications pages requirements)
release_alone=(versions portable-clock)
release=("${release_waiting[@]}" "${release_compiling[@]}" "${release_alone[@]}")

run() {
  local step began status
  for step in "$@"; do
    printf '\n== %s\n' "$step"
    began=$SECONDS
    # Not in an `if` or before `||`, where the shell would ignore `set -e`.
    (set -e; "step_${step//-/_}")
    status=$?
    if [ "$status" -eq 0 ]; then status=ok; else status=FAILED; fi
    printf '%-7s %-15s %4d s\n' "$status" "$step" $((SECONDS - began)) | tee -a "$work/results"
  done
}

run_in_lanes() {
  build_examples # now, because cargo runs one build at a time
  set -m # gives the job a process group, which `kill` ends as a whole
  (renice -n 19 -p "$BASHPID" >/dev/null; run "${compiling[@]}") >"$work/log" 2>&1 </dev/null &
  background=$!
  set +m
  run "${waiting[@]}"
  tail -n +1 -f --pid "$background" "$work/log"
  background=
  run "${alone[@]}"
}

only_install=
if [ "${1:-}" = --install ]; then
  only_install=yes
  shift
fi
known=(tests "${checks[@]}" "${release[@]}")
case "$*" in
  "") steps=(tests) ;;
  --checks) steps=("${checks[@]}") ;;
  --all)
    export MUTANTS=yes
    waiting+=("${release_waiting[@]}")
    compiling+=("${release_compiling[@]}")
    alone+=("${release_alone[@]}")
    steps=(tests "${waiting[@]}" "${compiling[@]}" "${alone[@]}")
    ;;
  *) steps=("$@") ;;
esac
for step in "${steps[@]}"; do
  declare -F "step_${step//-/_}" >/dev/null && continue
  sed -n '2,/^set /s/^# \{0,1\}//p' tests/run.sh
  echo "steps: ${known[*]}"
  case $step in -h | --help) exit 0 ;; esac
  echo "there is no step '$step'" >&2
  exit 2
done
install_programs_for "${steps[@]}" || exit 1
[ -z "$only_install" ] || exit 0

work=$(mktemp -d) || exit
background=
trap '[ -z "$background" ] || kill -- "-$background"; rm -rf "$work"' EXIT
trap 'exit 130' INT TERM
case "$*" in
  --checks) run_in_lanes ;;
  --all) run tests; run_in_lanes ;;
  *) run "${steps[@]}" ;;
esac

passed=$(grep -c '^ok' "$work/results")
printf '\n== %d of %d steps passed in %d s\n' "$passed" ${#steps[@]} "$SECONDS"
cat "$work/results"
print_totals
[ "$passed" -eq ${#steps[@]} ]
