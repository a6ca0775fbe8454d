"""The bar charts of `benches/pooling` and `benches/overview`, as SVG."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from html import escape

WIDTH, HEIGHT = 900, 320
LEFT, RIGHT, TOP, BOTTOM = 48, 884, 70, 252
INK, MUTED, GRID = "#1f2328", "#59636e", "#e6e9ed"
TITLE = "Simulated, not measured: serving capacity relative to the best routed baseline"
SERIES = ("best router with host caches", "best router with a shared store", "pooled")
COLORS = ("#c3cad3", "#7d8896", "#0969da")


@dataclass
class Bar:
    value: float
    label: str


@dataclass
class Group:
    title: str
    subtitle: str
    bars: Sequence[Bar | None]  # one per series; None if it is missing


def text(x: float, y: float, content: str, size: int = 12, anchor: str = "middle", fill: str = INK) -> str:
    style = f'font-size="{size}" text-anchor="{anchor}" fill="{fill}"'
    return f'<text x="{x:.1f}" y="{y:.1f}" {style}>{escape(content)}</text>'


def rectangle(x: float, y: float, width: float, height: float, fill: str) -> str:
    return f'<rect x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{height:.1f}" fill="{fill}"/>'


def rule(y: float, stroke: str, dashes: str = "none") -> str:
    return f'<path d="M{LEFT} {y:.1f}H{RIGHT}" stroke="{stroke}" stroke-dasharray="{dashes}"/>'


def plot(groups: Sequence[Group], footnote: str, title: str = TITLE, series: Sequence[str] = SERIES) -> str:
    """Draws the groups on an axis from 0, with a line at 1."""
    top = 1.1 * max([1.0, *(bar.value for group in groups for bar in group.bars if bar)])
    step = 0.25 if top <= 1.75 else 0.5 * math.ceil(top / 3.5)

    def y(value: float) -> float:
        return BOTTOM - (BOTTOM - TOP) * value / top

    parts = [rectangle(0, 0, WIDTH, HEIGHT, "white"), f'<g font-weight="bold">{text(16, 26, title, 15, "start")}</g>']
    for index, (name, color) in enumerate(zip(series, COLORS, strict=True)):
        x: float = LEFT + 230 * index
        parts += [rectangle(x, 42, 12, 12, color), text(x + 18, 52, name, anchor="start")]
    for value in (tick * step for tick in range(int(top / step) + 1)):
        parts += [rule(y(value), GRID), text(LEFT - 6, y(value) + 4, f"{value:.2f}", 11, "end", MUTED)]
    pitch = (RIGHT - LEFT) / max(1, len(groups))
    width = min(64, 0.8 * pitch / len(series))
    labels = []
    for index, group in enumerate(groups):
        middle = LEFT + (index + 0.5) * pitch
        labels += [
            text(middle, BOTTOM + 17, group.title, 11),
            text(middle, BOTTOM + 32, group.subtitle, 11, fill=MUTED),
        ]
        for place, (bar, color) in enumerate(zip(group.bars, COLORS, strict=True)):
            if bar:
                x, height = middle + (place - len(series) / 2) * width, BOTTOM - y(bar.value)
                parts.append(rectangle(x + 1, y(bar.value), width - 2, height, color))
                # A label that the line at 1 would cross goes above the line.
                base = y(1) if 0 < y(bar.value) - y(1) < 16 else y(bar.value)
                labels.append(text(x + width / 2, base - 4, bar.label, 11))
    parts += [rule(BOTTOM, MUTED), rule(y(1), INK, "4 3"), *labels, text(16, HEIGHT - 12, footnote, 11, "start", MUTED)]
    size = f'width="{WIDTH}" height="{HEIGHT}" viewBox="0 0 {WIDTH} {HEIGHT}"'
    opening = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="Helvetica, Arial, sans-serif" role="img">'
    return "\n".join([opening, f"<title>{escape(title)}</title>", *parts, "</svg>"])
