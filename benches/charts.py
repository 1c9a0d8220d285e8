"""Draws line charts as SVG."""

import math
from dataclasses import dataclass
from html import escape

COLORS = ["#0969da", "#1a7f37", "#8250df", "#9a6700", "#cf222e", "#57606a", "#1b7c83", "#bf3989", "#e16f24", "#000000"]
PANEL_WIDTH = 460
LEFT, RIGHT, TOP, BOTTOM = 55, 440, 35, 215
LEGEND_TOP = BOTTOM + 47
LEGEND_ROW_HEIGHT = 14
# More markers would hide their line.
MARKERS_MAX = 20


@dataclass(frozen=True)
class Line:
    """A series of (x, y), and its entry in the legend. A simulated one is dashed, with hollow markers."""

    label: str
    color: str
    points: list[tuple[float, float]]
    is_simulated: bool = False


@dataclass(frozen=True)
class Panel:
    """Lines on a pair of axes. Each axis runs from 0 to its last tick."""

    title: str
    x_label: str
    x_ticks: list[float]
    y_ticks: list[float]
    lines: list[Line]


def ticks(maximum: float) -> list[float]:
    """Returns up to seven round numbers from 0 to at least `maximum`."""
    maximum = maximum or 1
    unit = 10.0 ** math.floor(math.log10(maximum / 6))
    step = next(unit * it for it in (1, 2, 2.5, 5, 10) if unit * it * 6 >= maximum)
    return [step * index for index in range(math.ceil(maximum / step) + 1)]


def draw(panels: list[Panel]) -> str:
    """Returns an SVG document with two panels in each row."""
    height = LEGEND_TOP + LEGEND_ROW_HEIGHT * max(len(panel.lines) for panel in panels)
    size = f'width="{PANEL_WIDTH * min(2, len(panels))}" height="{height * math.ceil(len(panels) / 2)}"'
    parts = [f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="11">']
    parts.append(f'<rect {size} fill="white"/>')
    for index, panel in enumerate(panels):
        parts += [f'<g transform="translate({index % 2 * PANEL_WIDTH} {index // 2 * height})">', *_panel(panel), "</g>"]
    return "\n".join([*parts, "</svg>\n"])


def _panel(panel: Panel) -> list[str]:
    def x(value: float) -> int:
        return round(LEFT + (RIGHT - LEFT) * value / panel.x_ticks[-1])

    def y(value: float) -> int:
        return round(BOTTOM - (BOTTOM - TOP) * value / panel.y_ticks[-1])

    parts = [f'<text x="{LEFT}" y="20" font-weight="bold">{escape(panel.title)}</text>']
    for tick in panel.y_ticks:
        parts.append(f'<text x="{LEFT - 6}" y="{y(tick) + 4}" text-anchor="end">{tick:,g}</text>')
        parts.append(f'<path d="M{LEFT} {y(tick)}H{RIGHT}" stroke="#ddd"/>')
    parts += [f'<text x="{x(it)}" y="{BOTTOM + 15}" text-anchor="middle">{it:,g}</text>' for it in panel.x_ticks]
    parts.append(f'<text x="{RIGHT}" y="{BOTTOM + 30}" text-anchor="end">{escape(panel.x_label)}</text>')
    for index, line in enumerate(panel.lines):
        points = [(x(across), y(up)) for across, up in line.points]
        path = "L".join(f"{across} {down}" for across, down in points)
        dashes = ' stroke-dasharray="5 4"' if line.is_simulated else ""
        parts.append(f'<path d="M{path}" fill="none" stroke="{line.color}" stroke-width="2"{dashes}/>')
        paint = f'fill="white" stroke="{line.color}"' if line.is_simulated else f'fill="{line.color}"'
        if len(points) <= MARKERS_MAX:
            parts += [f'<circle cx="{across}" cy="{down}" r="3" {paint}/>' for across, down in points]
        row = LEGEND_TOP + index * LEGEND_ROW_HEIGHT
        parts.append(f'<text x="{LEFT}" y="{row}" fill="{line.color}">{escape(line.label)}</text>')
    return parts
