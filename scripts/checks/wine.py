"""Install Wine, the Python of Windows, and the Windows wheels of what raftlog needs.

scripts/windows uses them.

Usage: python -m checks.wine DIRECTORY. It needs no root, and it installs nothing outside DIRECTORY.
If the tools can't be had, it says so in one line and ends with status 3. Other failures, such as a
package without a wheel for Windows, end it with status 1.
"""

from __future__ import annotations

import os
import platform
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "tests" / "conformance"), str(ROOT)]

from matrix.outcome import Skipped  # noqa: E402
from matrix.programs import run, unpack_from_debian  # noqa: E402

EXIT_NOT_TESTED: Final = 3
PYTHON_VERSION: Final = (ROOT / ".python-version").read_text(encoding="utf-8").strip()
# Programs without windows need no more.
PACKAGES: Final = ("wine64", "libwine", "libunwind8", "libz-mingw-w64")
# Wheels that are written in Rust need a library that Wine 8 lacks. This one passes their only call
# on to another library.
RANDOM_LIBRARY: Final = (
    "LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n"
)
# Wine 8 ends a process that calls CopyFile2 or asks WMI. `shutil` and `platform` work without them.
SITE_CUSTOMIZE: Final = 'import _winapi, sys\ndel _winapi.CopyFile2\nsys.modules["_wmi"] = None\n'


def fixed_addresses() -> str:
    """Return the command that starts a program without address randomization.

    Return "" if this machine forbids that.

    Debian's Wine does not reserve the addresses that Windows needs. One process in several thousand
    finds Linux's heap there, and fails to start with WinError 1359.
    """
    command = "setarch --addr-no-randomize"
    return (
        ""
        if subprocess.run(
            f"{command} true", shell=True, capture_output=True, check=False
        ).returncode
        else command
    )


def install_wine(place: Path) -> None:
    """Write the scripts `wine` and `wineserver`, which use a Windows of their own.

    Raises Skipped.
    """
    variables = {
        "WINEPREFIX": place / "prefix",
        "WINEDEBUG": "-all",
        "WINEDLLOVERRIDES": "mscoree,mshtml=",
        "LC_ALL": "C.UTF-8",
    }
    wine = shutil.which("wine")
    server = shutil.which("wineserver")
    if wine is None or server is None:
        unpack_from_debian(place / "debian", PACKAGES)
        usr = place / "debian" / "usr"
        wine = str(usr / "lib/wine/wine64")
        server = str(usr / "lib/wine/wineserver")
        # Debian's script of that name looks for it in /usr.
        (usr / "lib/wine/wineserver64").replace(server)
        variables |= {
            "WINELOADER": wine,
            "WINESERVER": server,
            "LD_LIBRARY_PATH": usr / "lib/x86_64-linux-gnu",
        }
        variables["WINEPATH"] = f"Z:{usr}/x86_64-w64-mingw32/lib"
    settings = shlex.join(f"{name}={value}" for name, value in variables.items())
    for name, program in {"wine": wine, "wineserver": server}.items():
        (place / name).write_text(
            f'#!/bin/sh\nexec {fixed_addresses()} env {settings} {shlex.quote(program)} "$@"\n',
            encoding="utf-8",
        )
        (place / name).chmod(0o755)
    run([str(place / "wine"), "wineboot", "--init"], place)
    run([str(place / "wine"), "winecfg", "-v", "win10"], place)
    library = place / "prefix/drive_c/windows/system32/bcryptprimitives.dll"
    if not library.exists():
        (place / "random.def").write_text(RANDOM_LIBRARY, encoding="ascii")
        run(["ld", "-m", "i386pep", "--dll", "-e", "0", "-o", str(library), "random.def"], place)


def install_tools(place: Path) -> None:
    """Raises Skipped."""
    if (sys.platform, platform.machine()) != ("linux", "x86_64"):
        raise Skipped("Wine is only set up on Linux for x86-64")
    for program in ("micromamba", "ld"):
        if shutil.which(program) is None:
            raise Skipped(f"{program} is not installed")
    install_wine(place)
    python = place / "python"
    run(
        [
            "micromamba",
            "create",
            "--yes",
            "-p",
            str(python),
            "--platform",
            "win-64",
            "-c",
            "conda-forge",
            f"python={PYTHON_VERSION}",
        ],
        place,
    )
    for name in ("lib", "bin"):  # For Windows, `lib` and `Lib` are the same.
        shutil.rmtree(python / name, ignore_errors=True)
    (python / "Lib" / "sitecustomize.py").write_text(SITE_CUSTOMIZE, encoding="ascii")
    # Unlike pip, it can choose packages for Windows.
    run([sys.executable, "-m", "pip", "install", "--quiet", "--target", "uv", "uv"], place)
    run([str(place / "wine"), "python/python.exe", "-m", "venv", "--without-pip", "venv"], place)


def install_packages(place: Path) -> None:
    """Fill the virtual environment.

    Without a compiler, packages that have no wheel are built without their parts in C.
    """
    windows = [
        "--python-platform",
        "x86_64-pc-windows-msvc",
        "--python-version",
        PYTHON_VERSION,
        "--python",
        sys.executable,
    ]
    wanted = [
        "pip",
        "--requirements",
        str(ROOT / "pyproject.toml"),
        "--extra",
        "all",
        "--extra",
        "kit",
    ]
    command = [
        "uv/bin/uv",
        "pip",
        "install",
        "--quiet",
        "--system-certs",
        "--no-cache",
        "--target",
        "venv/Lib/site-packages",
        *windows,
        *wanted,
    ]
    subprocess.run(command, cwd=place, env=os.environ | {"CC": "/nonexistent"}, check=True)


def main(place: Path) -> int:
    shutil.rmtree(place, ignore_errors=True)
    place.mkdir(parents=True)
    try:
        install_tools(place)
    except Skipped as reason:
        print(
            f"NOT TESTED: Windows, because Wine and its Python could not be installed: {reason}",
            file=sys.stderr,
        )
        return EXIT_NOT_TESTED
    finally:
        if (place / "wineserver").exists():
            subprocess.run([place / "wineserver", "--wait"], check=False)
    install_packages(place)
    return 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]).resolve()))
