"""The configuration of a node in a program, from the file and the variables that ``twistd zconsensus`` reads."""

from __future__ import annotations

import os

from .._config.file import read_document, with_variables
from ._application import is_name_of
from ._config._model import NodeConfig
from ._config._parser import parse_config


def config_from_environment(application: object, *, embedded: bool) -> NodeConfig:
    """Read the file that ``ZCONSENSUS_CONFIG`` names, if it is set, and the variables that take precedence over it.

    :param application: what the program has passed.
    :param embedded: whether the process belongs to the program. The members then need no client addresses.
    :raises ConfigFileError: if a setting has an error, or would have no effect.
    """
    path = os.environ.get("ZCONSENSUS_CONFIG")
    if path:
        document, sources = read_document(path, os.environ)
    else:
        document, sources = with_variables({}, "the environment, without ZCONSENSUS_CONFIG", os.environ)
    config = parse_config(document, sources, clients_optional=embedded)

    if "application" in document["node"] and not is_name_of(config.application, application):
        rule = "is not the application that the program passes; correct it, or remove it"
        raise sources.error("node.application", config.application, rule)
    if embedded:
        for key, value in document.get("log", {}).items():
            rule = "has no effect on an embedded node; remove it, and set up the logging of the program instead"
            raise sources.error(f"log.{key}", value, rule)
    return config
