"""Runs the ``kritaclient`` command as ``python -m kritaclient``."""

from ._command import main

main()
