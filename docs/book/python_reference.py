"""Writes the Python client's reference to the directory in the first argument."""

import sys
from pathlib import Path
from unittest.mock import MagicMock

import pdoc

sys.path.insert(0, str(Path(__file__).parents[2] / "clients/python/python"))
# The extension module is private, so a stand-in saves compiling it.
sys.modules["kritaclient._native"] = MagicMock()


def own_members(cls: pdoc.doc.Class) -> list[pdoc.doc.Doc]:
    """Includes the methods of private base classes, which have no page of their own."""
    return [member for member in cls.members.values() if member.taken_from[0].startswith("kritaclient")]


pdoc.doc.Class.own_members = property(own_members)
pdoc.doc.Class.inherited_members = {}
pdoc.render.configure(show_source=False)
pdoc.pdoc("kritaclient", "kritaclient.testing", output_directory=Path(sys.argv[1]))
