# shellcheck shell=bash
# The steps `tests`, `timing` and `chaos`, and their progress lines and totals.

# Prints the names of the tests that have this result in a log.
tests_that() { # ok|FAILED LOG
  sed -n "s/^test \(.*\) \.\.\. $1\$/\1/p" "$2" | sort -u
}

print_progress() {
  local log state=
  for log in "${work:?}"/*.running; do
    [ -e "$log" ] || continue
    state+=" $(basename "$log" .running) ($(grep -cE ' \.\.\. (ok|FAILED)$' "$log" || true) done)"
  done
  printf '%4d s:%s\n' "$SECONDS" "${state:- compiling}"
}

# Prints a line every 15 s until the step ends. The step's background jobs end with it.
start_progress() {
  set -m # gives each job a process group, which `kill` ends with its servers
  trap 'for job in $(jobs -pr); do kill -- "-$job"; done' EXIT
  trap 'exit 130' INT TERM
  while sleep 15; do print_progress; done &
  set +m
}

# Runs a test program, and adds its tests to the totals. Prints its failures and its summary when it
# ends, so that the lines of two programs do not mix.
counted() { # NAME COMMAND...
  local log=$work/$1.running errors=$work/$1.errors failed status=0
  "${@:2}" >"$log" 2>"$errors" </dev/null || status=$?
  tests_that ok "$log" >>"$work/passed"
  if [ "$status" -ne 0 ]; then
    failed=$(tests_that FAILED "$log")
    awk -v program="$1" '{ print program ": " $0 }' <<<"${failed:-ended with status $status}" >>"$work/failed"
  fi
  printf -- '-- %s\n%s\n' "$1" "$(sed '/ \.\.\. ok$/d; / \.\.\. ignored, /d; /^$/d' "$errors" "$log")"
  rm "$log" "$errors"
  return "$status"
}

print_totals() {
  [ -e "$work/passed" ] || return 0
  touch "$work/failed"
  printf '\n%d passed, %d failed\n' "$(wc -l <"$work/passed")" "$(wc -l <"$work/failed")"
  sed 's/^/FAILED  /' "$work/failed"
}

# Prints how many tests with servers run at once, given the CPU share of the programs before them
# (100 is one core). Eight need two cores: on less than one, they delay each other so much that a
# round trip to Redis takes 40 ms or more.
threads_for() { # PERCENT
  if [ "${1%%[.,]*}" -ge 140 ]; then echo 8; else echo 4; fi
}

# Runs the tests of the library and the tool, in less time than `cargo test`. The programs that keep the
# CPU busy run first, one after the other, because they would starve the servers. The others mostly
# wait, and run together.
step_tests() {
  local programs program name servers processes tool job jobs=() status=0 threads TIMEFORMAT=%P
  start_progress
  cargo test --no-run "${with_tool[@]:?}" # also builds the examples
  programs=$(test_program --tests "${with_tool[@]}")
  {
    time while read -r program; do
      name=${program##*/}
      case $name in
        servers-*) servers=$program ;;
        processes-*) processes=$program ;;
        tool-*) tool=$program ;;
        locks) ;; # the tool itself
        *) counted "${name%-*}" "$program" --test-threads 3 || status=1 ;;
      esac
    done <<<"$programs" 2>&1
  } 2>"$work/cpu-share"
  threads=${TEST_THREADS:-$(threads_for "$(<"$work/cpu-share")")}
  echo "these programs got $(<"$work/cpu-share") % of a core; servers runs $threads tests at once"
  set -m
  counted servers "$servers" --test-threads "$threads" &
  jobs+=($!)
  counted processes "$processes" --test-threads $((threads / 2 + 1)) &
  jobs+=($!)
  set +m
  counted documentation cargo test --doc -- --test-threads 1 || status=1
  counted tool "$tool" --test-threads 2 || status=1
  for job in "${jobs[@]}"; do
    wait "$job" || status=1
  done
  return "$status"
}

# Runs the ignored tests, except for those of `chaos`. They need an idle machine, or check a size that
# depends on the compiler.
step_timing() {
  local selection name program status=0
  start_progress
  build_examples
  for selection in --lib --test={memory,panels,servers,processes}; do
    name=${selection##*[-=]}
    program=$(test_program "$selection")
    counted "$name" "$program" --ignored --skip orders::chaos --test-threads "${TEST_THREADS:-3}" || status=1
  done
  return "$status"
}

step_chaos() {
  local program
  build_examples
  program=$(test_program --test=processes)
  # One at a time, because each keeps all cores busy and compares latencies.
  CHAOS_SECONDS=${CHAOS_SECONDS:-60} threads=1 run_tests "$program" orders::chaos
}
