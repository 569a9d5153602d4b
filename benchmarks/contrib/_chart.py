"""
Draws line charts as SVG. In a page they use its colours and font; on their own they follow the light or dark theme.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from html import escape
from typing import Final

import attrs

from benchmarks._report import thousands

__all__ = ["Panel", "draw"]

_WIDTH: Final = 340
_HEIGHT: Final = 220
_LEFT, _RIGHT, _TOP, _BOTTOM = 52, 34, 34, 42
_LEGEND: Final = 26

# The variables are those of the documentation's theme.
_STYLE: Final = """\
.bench { font: 12px system-ui, sans-serif; max-width: 100%; height: auto; --ink: #333; --faint: #777; --line: #ddd }
@media (prefers-color-scheme: dark) { .bench { --ink: #ddd; --faint: #999; --line: #444 } }
.bench text { fill: var(--color-foreground-primary, var(--ink)) }
.bench .faint { fill: var(--color-foreground-secondary, var(--faint)) }
.bench .title { font-weight: 600 }
.bench .grid { stroke: var(--color-background-border, var(--line)) }
.bench polyline { fill: none; stroke-width: 2.25; stroke-linejoin: round; stroke-linecap: round }
"""
# Readable on white and on black. The markers distinguish the lines without colour.
_COLOURS: Final = ("#2f7de1", "#d9730d", "#8a63d2")


@attrs.frozen
class Panel:
    """One chart.

    :ivar title: says what the vertical axis shows, with its unit.
    :ivar across: says what the horizontal axis shows.
    :ivar lines: for each name the points, from left to right.
    :ivar logarithmic: whether the vertical axis is logarithmic.
    :ivar even: whether the values of the horizontal axis are placed at even distances, each with its label, as suits
        steps like 1, 16, 64, 256. Otherwise the axis is linear.
    """

    title: str
    across: str
    lines: Mapping[str, Sequence[tuple[float, float]]]
    logarithmic: bool = False
    even: bool = True


def draw(title: str, panels: Sequence[Panel], columns: int = 2) -> str:
    """Return an SVG document.

    :param title: the accessible name of the image.
    :param columns: how many panels are in one row.
    """
    names = list(dict.fromkeys(name for panel in panels for name in panel.lines))
    columns = min(columns, len(panels))
    legend = _LEGEND if len(names) > 1 else 0
    width, height = columns * _WIDTH, -(-len(panels) // columns) * _HEIGHT + legend
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" class="bench" role="img" viewBox="0 0 {width} {height}" '
        f'width="{width}">',
        f"<title>{escape(title)}</title>",
        f"<style>\n{_STYLE}</style>",
    ]
    at = _LEFT
    for number, name in enumerate(names if legend else []):
        parts += [_mark(number, at, 12), f'<text x="{at + 10}" y="16">{escape(name)}</text>']
        at += 34 + 7 * len(name)
    for number, panel in enumerate(panels):
        left, top = number % columns * _WIDTH, number // columns * _HEIGHT + legend
        parts += [f'<g transform="translate({left} {top})">', *_panel(panel, names), "</g>"]
    return "\n".join([*parts, "</svg>", ""])


def _panel(panel: Panel, names: Sequence[str]) -> list[str]:
    points = [point for line in panel.lines.values() for point in line]
    steps = sorted({x for x, _ in points})
    ticks = _powers([y for _, y in points]) if panel.logarithmic else _ticks(max(y for _, y in points))
    scale: Callable[[float], float] = math.log10 if panel.logarithmic else float
    low, high = scale(ticks[0]), scale(ticks[-1])
    right, bottom = _WIDTH - _RIGHT, _HEIGHT - _BOTTOM

    def down(y: float) -> float:
        return bottom - (scale(y) - low) / (high - low) * (bottom - _TOP)

    def along(x: float) -> float:
        share = steps.index(x) / max(1, len(steps) - 1) if panel.even else x / steps[-1]
        return _LEFT + share * (right - _LEFT)

    parts = [f'<text class="title" x="{_LEFT}" y="20">{escape(panel.title)}</text>']
    for tick in ticks:
        y = down(tick)
        parts.append(f'<line class="grid" x1="{_LEFT}" x2="{right}" y1="{y:.1f}" y2="{y:.1f}"/>')
        parts.append(f'<text class="faint" x="{_LEFT - 6}" y="{y + 4:.1f}" text-anchor="end">{thousands(tick)}</text>')
    for step in steps if panel.even else _ticks(steps[-1]):
        if step <= steps[-1]:
            x, label = along(step), thousands(step)
            parts.append(f'<text class="faint" x="{x:.1f}" y="{bottom + 16}" text-anchor="middle">{label}</text>')
    middle = (_LEFT + right) / 2
    parts.append(
        f'<text class="faint" x="{middle}" y="{bottom + 32}" text-anchor="middle">{escape(panel.across)}</text>'
    )
    for name, line in panel.lines.items():
        number = names.index(name)
        path = " ".join(f"{along(x):.1f},{down(y):.1f}" for x, y in line)
        parts.append(f'<polyline points="{path}" stroke="{_COLOURS[number % len(_COLOURS)]}"/>')
        if panel.even:
            parts += [_mark(number, along(x), down(y)) for x, y in line]
    return parts


def _mark(number: int, x: float, y: float) -> str:
    """Return the mark of a line: a circle, a square or a diamond."""
    colour = _COLOURS[number % len(_COLOURS)]
    if number % len(_COLOURS) == 0:
        return f'<circle cx="{x:.1f}" cy="{y:.1f}" r="3.5" fill="{colour}"/>'
    turned = f' transform="rotate(45 {x:.1f} {y:.1f})"' if number % len(_COLOURS) == 2 else ""
    return f'<rect x="{x - 3:.1f}" y="{y - 3:.1f}" width="6" height="6" fill="{colour}"{turned}/>'


def _ticks(most: float) -> list[float]:
    """Return round numbers from 0 to at least ``most``, three to six of them."""
    unit = 10 ** math.floor(math.log10(most or 1))
    step = next(unit * part for part in (0.2, 0.25, 0.5, 1, 2, 2.5) if unit * part * 5 >= most)
    return [step * number for number in range(math.ceil(most / step) + 1)]


def _powers(values: Sequence[float]) -> list[float]:
    """Return the powers of ten around the values, two at least."""
    low = math.floor(math.log10(min(values)))
    return [10.0**power for power in range(low, max(low + 1, math.ceil(math.log10(max(values)))) + 1)]
