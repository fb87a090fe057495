# Sourced by the scripts: creates and activates a virtual environment with the pinned packages.
# VENV_DIRECTORY sets its place. (The name does not start with RAFTLOG_, because nodes read such
# variables as settings.)

# The scripts start hundreds of nodes. Without compiled modules on disk each start takes half a
# second more CPU time.
unset PYTHONDONTWRITEBYTECODE

# These are the arguments of the script that has sourced this file.
wants_help=
if [[ " $* " == *" --help "* ]]; then wants_help=yes; fi

PYTHON_VERSION_MIN=3.14

is_new_enough() {  # is_new_enough PYTHON: also false if it does not run
  "$1" -c "import sys; sys.exit(sys.version_info < (${PYTHON_VERSION_MIN/./, }))" 2>/dev/null
}

find_python() {  # prints a Python that is new enough and has venv, or says what is missing
  local python preferred without_venv=
  # The version of .python-version is first, because all extras have wheels for it.
  preferred=$(cat .python-version 2>/dev/null) || preferred=$PYTHON_VERSION_MIN
  for python in ${PYTHON:-python$preferred python3 python3.15}; do
    is_new_enough "$python" || continue
    if "$python" -c 'import ensurepip, venv' 2>/dev/null; then
      echo "$python"
      return
    fi
    without_venv="${without_venv:-$python}"
  done
  if [[ "$without_venv" ]]; then
    echo "$without_venv has no venv. Install it first:" \
      "on Debian and Ubuntu with apt install ${without_venv##*/}-venv" >&2
  else
    echo "raftlog needs Python $PYTHON_VERSION_MIN or newer." \
      "Set the variable PYTHON if it is not on the PATH" >&2
  fi
  return 1
}

# refuse_old_environment DIRECTORY: end the script if the environment's Python is too old or gone.
# It is not replaced, because nodes may run from it, and it may have the user's own packages.
refuse_old_environment() {
  local python=$1/bin/python found
  if [[ ! -e "$python" && ! -L "$python" ]] || is_new_enough "$python"; then return 0; fi
  found=$("$python" --version 2>/dev/null) || found="a Python that no longer runs"
  echo "$1 has $found, and raftlog needs Python $PYTHON_VERSION_MIN or newer." >&2
  echo "Stop everything that runs from $1, and delete it with: rm -r $(printf %q "$1")" >&2
  echo "Then run this command again. It makes a new environment, and your data stays as it is." >&2
  exit 1
}

new_seed() {  # prints a random TEST_SEED
  echo $((RANDOM * 32768 + RANDOM + 2))
}

PROGRESS_PAUSE_S=10

# Show the last line of the input on a terminal. Without one, as in a log file, print the latest
# line every PROGRESS_PAUSE_S seconds, also while no new line comes.
show_progress() {
  local line part= latest=starting started=$SECONDS shown=$SECONDS
  while true; do
    if IFS= read -r -t "$PROGRESS_PAUSE_S" line; then
      latest=$part$line
      part=
    elif (($? > 128)); then  # The time is over. `line` has what has come of the next line.
      part+=$line
    else
      break
    fi
    if [[ -t 2 ]]; then
      printf '\r\033[K  %s' "${latest:0:76}" >&2
    elif ((SECONDS - shown >= PROGRESS_PAUSE_S)); then
      shown=$SECONDS
      echo "  $((SECONDS - started)) s: ${latest:0:76}" >&2
    fi
  done
  if [[ -t 2 ]]; then printf '\r\033[K' >&2; fi
}

# with_progress TEXT COMMAND...: run a silent command, and show TEXT as its progress.
# Both outputs of the command go to standard output.
with_progress() {
  (set -o pipefail && { echo "$1" && "${@:2}" >&3 2>&3; } | show_progress) 3>&1
}

# say_python DIRECTORY: say once which Python an environment has. It need not be the default one.
say_python() {
  local version reason=
  if [[ "${has_said_python:-}" ]]; then return 0; fi
  has_said_python=yes
  version=$("$1/bin/python" --version)
  if [[ "$version." == "Python $(cat .python-version 2>/dev/null || true)."* ]]; then
    reason=", the version that .python-version names"
  fi
  echo "$1 uses $version$reason" >&2
}

install_editable() {  # install_editable PYTHON REQUIREMENT
  # uv takes far less CPU time. It is used only on request, because it ignores pip's settings.
  if [[ "${UV_PROGRAM:-}" ]] && "$UV_PROGRAM" pip install --quiet --python "$1" --editable "$2"; then
    return 0
  fi
  (set -o pipefail && "$1" -m pip install --disable-pip-version-check \
    --progress-bar off --no-compile --prefer-binary --editable "$2" | show_progress)
}

# prepare_environment EXTRA...: install raftlog with these extras (all, test, check) if needed.
# With --help it installs nothing. If packages are missing, it prints the script's usage and exits.
prepare_environment() {
  local directory stamps link python output
  directory="${VENV_DIRECTORY:-.venv}"
  stamps=("${@/#/$directory/.raftlog-$(cksum <pyproject.toml | tr -d ' ')-}")
  # A plain `pip install .` replaces the link to this tree by a copy, which misses later commits.
  link=("$directory"/lib/python*/site-packages/__editable__.raftlog-*.pth)
  if ! ls "${stamps[@]}" "${link[@]}" >/dev/null 2>&1; then
    if [[ "$wants_help" ]]; then
      sed -n '2,/^set/s/^# //p' "scripts/${0##*/}"
      echo "After the first run has installed the packages, --help also describes each option."
      exit 0
    fi
    refuse_old_environment "$directory"
    if [[ ! -x "$directory/bin/pip" ]]; then  # Also after an interrupted start.
      python=$(find_python) || return
      # Ctrl-C ends this script here, without a traceback.
      output=$("$python" -m venv "$directory" 2>&1) || { echo "$output" >&2; return 1; }
    fi
    say_python "$directory"
    echo "installing raftlog and its packages for $* into $directory; this takes a minute" >&2
    # Tests run the source, and scripts/up compiles by itself, also after a change of the source.
    COMPILED_RAFTLOG=no install_editable "$directory/bin/python" ".[$(IFS=,; echo "$*")]" || return
    # Most modules of the packages are never imported, so compile only what commands need.
    # With PYTHONDONTWRITEBYTECODE, each start would do it.
    with_progress "compiling to bytecode" "$directory/bin/python" -m compileall -qq raftlog cli \
      "$directory"/lib/python*/site-packages/{confluent_kafka,kio,pysyncobj,rich,typer} || true
    touch "${stamps[@]}"
  fi
  # shellcheck disable=SC1091
  source "$directory/bin/activate"
}

# Install the stream processors for the tests in a separate environment.
prepare_streams_environment() {
  if [[ "$wants_help" ]]; then return 0; fi
  if ! (VENV_DIRECTORY="${VENV_DIRECTORY:-.venv}/streams" && prepare_environment streams); then
    echo "NOT TESTED: the stream processors, because they could not be installed" >&2
  fi
}

# Let the tests find the programs that scripts/checks/other_programs.py has downloaded.
use_other_programs() {
  local variables
  for variables in "$VIRTUAL_ENV"/programs/*/variables.sh; do
    # shellcheck disable=SC1090
    if [[ -e "$variables" ]]; then source "$variables"; fi
  done
}
