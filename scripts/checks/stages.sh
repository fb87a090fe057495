# Sourced by .ci/run and scripts/release-check: runs stages, and reports the time of each.

# begin_stages DIRECTORY: the results are kept there.
begin_stages() {
  mkdir -p "$1"
  work=$(cd "$1" && pwd)
  failed=0
  began_cpu_s=$(machine_cpu_s)
  : >"$work/times"
  trap report EXIT
  trap 'exit 130' INT TERM
}

# Nodes and databases detach themselves, so the shell's own count would miss them.
machine_cpu_s() {  # prints for how long the processors have been busy
  local user nice system irq softirq
  read -r _ user nice system _ _ irq softirq _ </proc/stat
  echo $(((user + nice + system + irq + softirq) / $(getconf CLK_TCK)))
}

print_time() {  # print_time SECONDS TEXT
  printf '%3d:%02d  %s\n' $(($1 / 60)) $(($1 % 60)) "$2"
}

report() {
  echo
  cat "$work/times"
  print_time "$SECONDS" "in all"
  print_time $(($(machine_cpu_s) - began_cpu_s)) "of CPU time on this machine"
  if [[ -e "$work/results" ]]; then verdict summary || exit 1; fi
}

# stage COMMAND…: a failure sets `failed`, and the later stages still run.
stage() {
  local began=$SECONDS outcome=ok
  echo "== $*"
  "$@" </dev/null || outcome=FAILED
  if [[ $outcome != ok ]]; then failed=1; fi
  print_time $((SECONDS - began)) "$outcome: $*" | tee -a "$work/times"
}

# How the reasons begin for which a script skips a test on every machine: the test does not apply
# to Windows or to compiled code, or Wine's installation can't run it. .ci/run runs these on Linux.
INAPPLICABLE="Windows |compiled code |Wine's icacls "

# without_skips COMMAND…: it also fails if the command says that the machine lacks a program.
without_skips() {
  "$@" 2>&1 | tee -i "$work/output" || return
  ! grep -aiE '^(not tested|skipped)' "$work/output" |
    grep -avE "^SKIPPED .*\.py[:0-9]*: ($INAPPLICABLE)"
}

verdict() {  # See verdict.py.
  (cd scripts && TEST_RESULTS="$work/results" python -m checks.verdict "$@")
}

# without_services COMMAND…: Debian starts the service of each new package, unless this policy
# forbids it. The tests start their own servers. The machine's policy is restored afterwards.
without_services() (
  policy=/usr/sbin/policy-rc.d
  kept=$policy.before-raftlog
  if [[ -e $policy && ! -e $kept ]]; then mv "$policy" "$kept" || exit; fi
  trap 'if [[ -e $kept ]]; then mv "$kept" "$policy"; else rm -f "$policy"; fi' EXIT
  printf '#!/bin/sh\nexit 101\n' >"$policy" && chmod +x "$policy" && "$@"
)

# Debian's Python, JDK and Maven are too old, so the machine must bring its own.
install_system_packages() {
  local package missing=()
  for package in chromium collectd-core curl gcc git iproute2 libyajl2 mosquitto \
    jq mosquitto-clients nftables pgbouncer postgresql systemd; do
    dpkg -s "$package" 2>/dev/null | grep '^Status: .* installed' >/dev/null || missing+=("$package")
  done
  if [[ "${missing[*]:-}" ]]; then
    echo "installing ${missing[*]}; that needs root on Debian"
    apt-get update -qq || return
    DEBIAN_FRONTEND=noninteractive without_services \
      apt-get install -qq --no-install-recommends "${missing[@]}" || return
  fi
}

# uv needs a tenth of pip's CPU time. README's small installation and the release check use pip.
install_uv() {
  local python
  python=$(find_python) &&
    "$python" -m venv "$work/uv" &&
    "$work/uv/bin/pip" install --quiet --disable-pip-version-check "$(grep -o 'uv==[0-9.]*' pyproject.toml)" &&
    export UV_PROGRAM=$work/uv/bin/uv
}

# download_programs [--large]: install the other programs that tests need.
download_programs() {
  local status=0
  prepare_streams_environment
  PYTHONPATH=scripts python -P -m checks.other_programs "$VIRTUAL_ENV/programs" "$@" || status=$?
  use_other_programs
  return "$status"
}
