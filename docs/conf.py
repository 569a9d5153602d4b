"""Settings of the documentation's build."""

import re
import sys
from importlib import import_module
from importlib.metadata import metadata
from inspect import cleandoc, isfunction
from pathlib import Path
from runpy import run_path
from textwrap import indent
from typing import Any

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.pycode import ModuleAnalyzer
from sphinx.util.docutils import SphinxDirective
from zope.interface.interface import InterfaceClass

_metadata = metadata("zlayer-consensus")

project = "zlayer-consensus"
author = "The zlayer-consensus developers"
project_copyright = author
release = version = _metadata["Version"]

# Nothing here needs the network, so no intersphinx.
extensions = ["sphinx.ext.autodoc", "sphinx.ext.viewcode"]
autodoc_member_order = "bysource"
# The signature line of a class with fifteen fields is unreadable with types; they stand with each parameter.
autodoc_typehints = "description"
autodoc_typehints_description_target = "documented_params"
# A longer signature has one line for each parameter.
python_maximum_signature_line_length = 100

# Each description of an attribute is also a reference to its name, which others may have, too.
suppress_warnings = ["ref.python"]

exclude_patterns = ["_build"]
default_role = "code"

html_theme = "furo"
html_title = f"zlayer-consensus {release}"
html_static_path = ["_static"]
html_css_files = ["custom.css"]
html_copy_source = False
html_show_sphinx = False


PACKAGE = "zlayer_consensus"
_DIRECTIVES = re.compile(r"^\.\. (auto(?!method)\w+|currentmodule):: ([\w.]+)\S*((?:\n   :.*)*)", re.MULTILINE)

public_names = run_path(str(Path(__file__).parent.parent / "tests" / "project" / "_public_names.py"))["public_names"]


def _exported(module: Any) -> list[str]:
    """Return the names in ``__all__``, or else the public ones that the module defines."""
    if names := getattr(module, "__all__", None):
        return list(names)
    own = [name for name, value in vars(module).items() if getattr(value, "__module__", "") == module.__name__]
    return [name for name in own if not name.startswith("_")]


def places() -> dict[str, list[str]]:
    """Return under which names the pages document things by themselves."""
    found: dict[str, list[str]] = {}
    for page in Path(__file__).parent.rglob("*.rst"):
        module = ""
        for directive, name, options in _DIRECTIVES.findall(page.read_text(encoding="utf-8")):
            if directive == "currentmodule":
                module = f"{name}."
            elif directive != "automodule":
                found.setdefault(page.stem, []).append(name if name.startswith(PACKAGE) else module + name)
            elif ":members:" in options:
                found.setdefault(page.stem, []).extend(f"{name}.{each}" for each in _exported(import_module(name)))
    return found


def homes() -> dict[str, dict[str, str]]:
    """Return for every public package where each of its names is documented: the full name there.

    What no page documents by itself has its home in the package that defines it.
    """
    packages = public_names()
    placed = {id(resolve(name)): name for names in places().values() for name in names}
    for package in sorted(packages, key=len, reverse=True):
        for name, value in packages[package].items():
            if str(getattr(value, "__module__", package)).startswith(package):
                placed.setdefault(id(value), f"{package}.{name}")
    return {
        package: {name: placed.get(id(value), f"{package}.{name}") for name, value in names.items()}
        for package, names in packages.items()
    }


def resolve(name: str) -> Any:
    module, _, attribute = name.rpartition(".")
    return getattr(import_module(module), attribute)


class Public(SphinxDirective):
    """``.. public:: package`` lists its public names, and documents those that have no other place."""

    required_arguments = 1

    def run(self) -> list[nodes.Node]:
        package = self.arguments[0]
        elsewhere = {name for names in places().values() for name in names}
        names = homes()[package]
        summary = cleandoc(import_module(package).__doc__ or "").splitlines()[0]
        text = f"``{package}``: {summary}\n\n"
        text += ", ".join(f":py:obj:`{name} <{names[name]}>`" for name in sorted(names)) + "\n\n"
        for name, home in names.items():
            if home == f"{package}.{name}" and home not in elsewhere:
                text += _documentation(home, resolve(home))
        return self.parse_text_to_nodes(text)


def _documentation(name: str, value: Any) -> str:
    if isinstance(value, InterfaceClass):
        return f".. autointerface:: {name}\n\n"
    if isinstance(value, type):
        kind = "autoexception" if issubclass(value, Exception) else "autoclass"
        return f".. {kind}:: {name}\n   :members:\n\n"
    if isfunction(value):
        return f".. autofunction:: {name}\n\n"
    shown = re.sub(r"(\w+\.)+", "", repr(value))
    option = f"   :value: {shown}\n" if len(shown) < 300 and "<" not in shown else ""
    module, _, constant = name.rpartition(".")
    return f".. py:data:: {constant}\n   :module: {module}\n{option}\n{indent(_comment(name), '   ')}\n\n"


def _comment(name: str) -> str:
    """Return the docstring of a constant, from the module that defines it."""
    package, _, constant = name.rpartition(".")
    for module in sorted(each for each in sys.modules if each.startswith(f"{package}.")):
        if getattr(sys.modules[module], constant, None) is resolve(name):
            lines = ModuleAnalyzer.for_module(module).find_attr_docs().get(("", constant))
            if lines:
                return "\n".join(lines)
    return ""


class AutoInterface(SphinxDirective):
    """``.. autointerface:: package.IName`` shows a zope interface with all its members, which autodoc cannot."""

    required_arguments = 1

    def run(self) -> list[nodes.Node]:
        module, _, name = self.arguments[0].rpartition(".")
        interface = getattr(import_module(module), name)
        text = f".. py:class:: {name}\n   :module: {module}\n\n"
        text += indent(cleandoc(interface.__doc__), "   ") + "\n\n"
        for member, description in interface.namesAndDescriptions():
            is_method = hasattr(description, "getSignatureString")
            kind, signature = ("method", description.getSignatureString()) if is_method else ("attribute", "")
            text += f"   .. py:{kind}:: {member}{signature}\n\n"
            text += indent(cleandoc(description.__doc__), "      ") + "\n\n"
        return self.parse_text_to_nodes(text)


_MANY_PARAMETERS = 16
"""If a docstring describes this many parameters, the signature would only repeat a long list."""
_UNREADABLE_DEFAULT = re.compile(r"(?<==)(<[^,]*>|NOTHING)|\bb'(\\.|[^'\\]){20,}+'")


def shorten_signature(*arguments: Any) -> tuple[str, str | None] | None:
    """Handle ``autodoc-process-signature``: replace what would not help a reader with an ellipsis."""
    _app, _kind, _name, value, _options, signature, returns = arguments
    if not signature:
        return None
    if isinstance(value, type) and ":meta private:" in (value.__init__.__doc__ or ""):
        return "", None
    if isinstance(value, type) and (value.__doc__ or "").count(":param ") >= _MANY_PARAMETERS:
        return "(...)", returns
    return _UNREADABLE_DEFAULT.sub("...", signature), returns


def setup(app: Sphinx) -> None:
    # An interface is not a class, so autodoc shows its repr wherever it is an annotation, and has no hook for that.
    InterfaceClass.__repr__ = lambda interface: interface.__name__
    app.connect("autodoc-process-signature", shorten_signature)
    app.add_directive("autointerface", AutoInterface)
    app.add_directive("public", Public)
