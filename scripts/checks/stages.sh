# Sourced by .ci/run and scripts/release-check: runs stages, and reports the time of each.

work=$(mktemp -d)
touch "$work/notes" "$work/times" "$work/variables"
failed=0

print_time() {  # print_time SECONDS TEXT
  printf '%3d:%02d  %s\n' $(($1 / 60)) $(($1 % 60)) "$2"
}

report() {
  echo
  cat "$work/notes" "$work/times"
  print_time "$SECONDS" "in all"
  rm -rf "$work"
}
trap report EXIT

# stage COMMAND…: a failure sets `failed`, and the later stages still run.
stage() {
  local began=$SECONDS verdict=ok
  echo "== $*"
  "$@" </dev/null || verdict=FAILED
  if [[ $verdict != ok ]]; then failed=1; fi
  print_time $((SECONDS - began)) "$verdict: $*" | tee -a "$work/times"
}

# Download kcat, Prometheus, Apache Kafka, SeaweedFS, PostgreSQL and Debezium in the background.
# A program that can't be installed fails nothing: its tests are skipped, and the report says so.
start_downloads() {
  {
    PYTHONPATH=scripts timeout 360 python -P -m checks.other_programs "$VIRTUAL_ENV/programs" ||
      echo "NOT TESTED: the programs that are not named above, because the downloads failed" >&2
  } </dev/null >"$work/variables" 2>>"$work/notes" &
  downloads=$!
}

finish_downloads() {
  wait "$downloads"
  # shellcheck disable=SC1091
  source "$work/variables"
}
