# Sourced by scripts/macos and scripts/windows: the tests that both run.

choose_tests() {  # choose_tests [--short]
  case "$*" in
    "") tour_options="" kit_tests="kit" ;;
    --short)
      tour_options="--short"
      kit_tests="kit/test_runs.py kit/test_limits.py kit/test_faults.py"
      ;;
    *) echo "unknown options: $*; see --help" >&2 && exit 2 ;;
  esac
}

# run_tour_and_kit PYTHON DIRECTORY
# The command PYTHON runs in DIRECTORY, which gets copies of the tests.
run_tour_and_kit() {
  local status=0
  cp -R tests/kit scripts/checks/tour.py "$2"
  printf '[pytest]\nmarkers =\n  long\n  soak\ntimeout = %s\n' \
    "$(awk "BEGIN { print 600 * ${TEST_PATIENCE:-1} }")" >"$2/kit/pytest.ini"
  # shellcheck disable=SC2086
  "$1" tour.py $tour_options || status=$?
  # shellcheck disable=SC2086
  "$1" -m pytest -q -rfEs -p no:cacheprovider --disable-warnings --basetemp pytest \
    -m "not soak" --durations 5 $kit_tests || status=$?
  return "$status"
}
