"""The entry point of the ``kritaclient`` command, which is linked into the native module."""

from __future__ import annotations

import signal
import sys
from typing import NoReturn

from . import _native


def main() -> NoReturn:
    """Runs the command with this process's arguments, and exits."""
    # Restore the default handler: Python's only sets a flag, so Ctrl-C would not stop the native command.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    _native.run_command(["kritaclient", *sys.argv[1:]])
