// A line chart in SVG, with axes, a legend, a tooltip and zoom.

import { el, fill, svg, widget } from "./parts.js";

/** @typedef {[x: number, y: number | null]} Point */
/** @typedef {[from: number, to: number]} Range */
/**
 * @typedef {object} Series
 * @property {string} label
 * @property {number} colour the number of its CSS class
 * @property {Point[][]} segments each sorted by x. The line breaks between them, and where y is null.
 */
/**
 * @typedef {object} Axis the horizontal axis
 * @property {string} title
 * @property {(range: Range, count: number) => [value: number, label: string][]} ticks at most about `count` ticks
 * @property {(value: number) => string} format
 */
/** @typedef {{ series: Series[], axis: Axis, zoom: Range | null, logarithmic: boolean }} View */

const MARGIN = { left: 58, right: 24, top: 12, bottom: 40 };
/** Shorter drags are clicks. */
const MIN_DRAG_PIXELS = 8;
const PIXELS_PER_TICK = 75;

/** @param {number} value @param {number} digits */
function formatted(value, digits = 5) {
  const size = Math.abs(value);
  if (size >= 1e7 || (size > 0 && size < 1e-3)) return value.toExponential(digits - 1).replace(/\.?0+e/, "e");
  return value.toLocaleString("en", { maximumSignificantDigits: Math.max(digits, Math.ceil(Math.log10(size + 1))) });
}

/**
 * The multiples of `step` in a range.
 * @param {Range} range
 * @param {number} step
 */
export function multiples([from, to], step) {
  const first = Math.ceil(from / step);
  return Array.from({ length: Math.floor(to / step) - first + 1 }, (_, i) => (first + i) * step || 0);
}

/** The smallest step of 1, 2 or 5 times a power of ten that is at least `least`. @param {number} least */
export function roundStep(least) {
  const power = 10 ** Math.floor(Math.log10(least));
  return power * ([1, 2, 5].find((factor) => factor * power >= least) ?? 10);
}

/**
 * The range of some values. It is never empty.
 * @param {number[]} values
 * @returns {Range}
 */
function extent(values) {
  if (values.length === 0) return [0, 1];
  const [from, to] = [values.reduce((a, b) => Math.min(a, b)), values.reduce((a, b) => Math.max(a, b))];
  const padding = to - from > Math.abs(to) * 1e-13 ? 0 : Math.min(Math.abs(to) / 10, Math.max(1000, Math.abs(to) * 1e-9)) || 1;
  return [from - padding, to + padding];
}

/**
 * The ticks of the vertical axis, as values.
 * @param {Range} range in powers of ten if `logarithmic`
 * @param {boolean} logarithmic
 */
function valueTicks([from, to], logarithmic) {
  if (logarithmic && to - from > 1) {
    const powers = multiples([Math.floor(from), to], Math.ceil((to - from) / 6));
    const values = powers.flatMap((power) => (to - from > 3 ? [1] : [1, 2, 5]).map((factor) => factor * 10 ** power));
    return values.filter((value) => Math.log10(value) >= from && Math.log10(value) <= to);
  }
  const [low, high] = logarithmic ? [10 ** from, 10 ** to] : [from, to];
  return multiples([low, high], roundStep((high - low) / 7));
}

/** @param {Series} series */
const swatch = (series) => el("span", { class: `swatch c${series.colour}` });

/** @param {number | null} value */
const valueText = (value) => (value === null ? "not finite" : formatted(value));

/**
 * The point of a series that is nearest to `x`, if a segment comes within `tolerance` of it.
 * @param {Series} series
 * @param {number} x
 * @param {number} tolerance
 */
function nearest(series, x, tolerance) {
  const near = series.segments.filter((points) => points[0][0] - tolerance <= x && x <= points[points.length - 1][0] + tolerance).flat();
  return near.length ? near.reduce((best, point) => (Math.abs(point[0] - x) <= Math.abs(best[0] - x) ? point : best)) : null;
}

/**
 * Creates a chart. Dragging, double-clicking and the keys +, - and Escape call `onZoom`; the owner then calls `draw`.
 * @param {string} name
 * @param {(zoom: Range | null) => void} onZoom
 */
export function chart(name, onZoom) {
  const [content, overlay] = [svg("g"), svg("g")];
  const plot = /** @type {SVGSVGElement} */ (svg("svg", { role: "img", tabindex: "0" }, content, overlay));
  const [legend, tooltip] = [el("ul", { class: "legend" }), el("div", { class: "tooltip", role: "status" })];
  const element = widget(el("figure", { class: "chart" }, el("figcaption", {}, name), plot, legend, tooltip));
  /** @type {View | null} */
  let view = null;
  /** The edges of the plot area, in pixels. */
  const area = { left: MARGIN.left, top: MARGIN.top, right: 0, bottom: 0 };
  /** @type {Range} */
  let xRange = [0, 1];
  /** @type {Range} */
  let yRange = [0, 1];
  /** The horizontal positions of the cursor, and of the start of a drag. @type {number | null} */
  let cursor = null;
  /** @type {number | null} */
  let dragStart = null;

  const scaled = (/** @type {number | null} */ y) => (y === null ? NaN : view?.logarithmic ? Math.log10(y) : y);
  const pixelX = (/** @type {number} */ x) => area.left + ((x - xRange[0]) / (xRange[1] - xRange[0])) * (area.right - area.left);
  const pixelY = (/** @type {number | null} */ y) => area.bottom - ((scaled(y) - yRange[0]) / (yRange[1] - yRange[0])) * (area.bottom - area.top);
  const valueAt = (/** @type {number} */ pixel) => xRange[0] + ((pixel - area.left) / (area.right - area.left)) * (xRange[1] - xRange[0]);
  const clamped = (/** @type {number} */ pixel) => Math.min(Math.max(pixel, area.left), area.right);

  /** The points in the visible range, and their neighbours, so that a line reaches the edges. @param {Point[]} points */
  const inView = (points) => points.filter((_, i) => (points[i + 1] ?? points[i])[0] >= xRange[0] && (points[i - 1] ?? points[i])[0] <= xRange[1]);

  /** @param {Point[]} points */
  function line(points) {
    const isDrawn = points.map(([, y]) => Number.isFinite(scaled(y)));
    const position = (/** @type {Point} */ [x, y]) => `${pixelX(x).toFixed(1)} ${pixelY(y).toFixed(1)}`;
    return [
      svg("path", { d: points.map((point, i) => (isDrawn[i] ? (isDrawn[i - 1] ? "L" : "M") + position(point) : "")).join("") }),
      // A point without neighbours has no line.
      points.map(([x, y], i) => isDrawn[i] && !isDrawn[i - 1] && !isDrawn[i + 1] && svg("circle", { cx: pixelX(x), cy: pixelY(y), r: 2.5 })),
    ];
  }

  function render() {
    if (!view || plot.clientWidth === 0) return;
    const { series, axis, zoom, logarithmic } = view;
    [area.right, area.bottom] = [plot.clientWidth - MARGIN.right, plot.clientHeight - MARGIN.bottom];
    xRange = zoom ?? extent(series.flatMap((each) => each.segments.flat().map(([x]) => x)));
    const visible = series.map((each) => each.segments.map(inView));
    const values = visible.flat(2).map(([, y]) => scaled(y)).filter(Number.isFinite);
    const [low, high] = extent(values);
    yRange = [low - (high - low) / 20, high + (high - low) / 20];
    const ticks = valueTicks(yRange, logarithmic);
    const digits = [3, 4, 5, 6].find((n) => ticks.every((tick) => Math.abs(Number(tick.toPrecision(n)) - tick) <= Math.abs(tick) * 1e-9)) ?? 7;
    const labels = ticks.map((tick) => formatted(tick, digits));
    area.left = Math.max(MARGIN.left, ...labels.map((label) => 7.5 * label.length + 10));
    const [width, height] = [area.right - area.left, area.bottom - area.top];
    fill(content,
      svg("g", { class: "y-axis", "text-anchor": "end" }, ticks.map((tick, i) => [
        svg("line", { x1: area.left, x2: area.right, y1: pixelY(tick), y2: pixelY(tick) }),
        svg("text", { x: area.left - 6, y: pixelY(tick) + 4 }, labels[i])])),
      svg("g", { class: "x-axis", "text-anchor": "middle" },
        svg("line", { class: "cursor", x1: area.left, x2: area.right, y1: area.bottom, y2: area.bottom }),
        axis.ticks(xRange, Math.max(2, width / PIXELS_PER_TICK)).map(([tick, label]) => [
          svg("line", { class: "cursor", x1: pixelX(tick), x2: pixelX(tick), y1: area.bottom, y2: area.bottom + 4 }),
          svg("text", { x: pixelX(tick), y: area.bottom + 18 }, label)]),
        svg("text", { x: area.left + width / 2, y: area.bottom + 35 }, axis.title)),
      // A nested `svg` clips the lines to the plot area.
      svg("svg", { x: area.left - 3, y: area.top, width: width + 6, height, viewBox: `${area.left - 3} ${area.top} ${width + 6} ${height}` },
        series.map((each, i) => svg("g", { class: `c${each.colour}` }, visible[i].map(line)))),
      values.length === 0 && svg("text", { x: area.left + width / 2, y: area.top + height / 2, "text-anchor": "middle" }, "No values to plot"));
    const latest = (/** @type {Series} */ each) => (each.segments.length ? valueText(each.segments.at(-1)?.at(-1)?.[1] ?? null) : "none");
    plot.setAttribute("aria-label", `${name}: ${series.map((each) => `${each.label} ${latest(each)}`).join(", ")}`);
    fill(legend, series.map((each) => el("li", {}, swatch(each), each.label, el("span", { class: "quiet" }, " latest "), el("strong", {}, latest(each)))));
    renderCursor();
  }

  function renderCursor() {
    if (!view || cursor === null) return [overlay, tooltip].forEach((part) => fill(part));
    const [x, tolerance] = [valueAt(cursor), valueAt(area.left + MIN_DRAG_PIXELS) - xRange[0]];
    const hits = view.series.flatMap((series) => {
      const point = nearest(series, x, tolerance);
      return point && point[0] >= xRange[0] && point[0] <= xRange[1] ? [{ series, point }] : [];
    });
    const closest = hits.map(({ point }) => point[0]).sort((a, b) => Math.abs(a - x) - Math.abs(b - x))[0] ?? x;
    fill(overlay,
      svg("line", { class: "cursor", x1: cursor, x2: cursor, y1: area.top, y2: area.bottom }),
      dragStart !== null && svg("rect", { class: "selection", x: Math.min(dragStart, cursor), y: area.top, width: Math.abs(dragStart - cursor), height: area.bottom - area.top }),
      hits.map(({ series, point: [at, y] }) => Number.isFinite(scaled(y)) && svg("circle", { class: `c${series.colour}`, cx: pixelX(at), cy: pixelY(y), r: 4 })));
    fill(tooltip, el("div", { class: "quiet" }, view.axis.format(closest)),
      hits.map(({ series, point }) => el("div", {}, swatch(series), series.label, " ", el("strong", {}, valueText(point[1])))));
    // The tooltip opens towards the middle, so that it stays inside the chart.
    const opensLeft = cursor > plot.clientWidth / 2;
    Object.assign(tooltip.style, { left: opensLeft ? "" : `${cursor + 12}px`, right: opensLeft ? `${plot.clientWidth - cursor + 12}px` : "" });
  }

  /** @param {number} from @param {number} to */
  function zoomTo(from, to) {
    // The horizontal axis counts milliseconds or steps, so a smaller range shows nothing new.
    if (Math.abs(to - from) >= 1) onZoom([Math.min(from, to), Math.max(from, to)]);
  }

  const pointer = (/** @type {PointerEvent} */ event) => clamped(event.clientX - plot.getBoundingClientRect().left);
  plot.onpointerdown = (event) => {
    if (event.button !== 0) return;
    plot.setPointerCapture(event.pointerId);
    dragStart = cursor = pointer(event);
    renderCursor();
  };
  plot.onpointermove = (event) => {
    cursor = pointer(event);
    renderCursor();
  };
  plot.onpointerup = (event) => {
    const [start, end] = [dragStart, pointer(event)];
    dragStart = null;
    if (start !== null && Math.abs(end - start) >= MIN_DRAG_PIXELS) zoomTo(valueAt(start), valueAt(end));
    renderCursor();
  };
  plot.onpointercancel = plot.onblur = () => {
    dragStart = cursor = null;
    renderCursor();
  };
  // A finger leaves the chart when it is lifted, which is when the user wants to read the tooltip.
  plot.onpointerleave = (event) => {
    if (event.pointerType !== "touch") cursor = null;
    renderCursor();
  };
  plot.ondblclick = () => onZoom(null);
  plot.onkeydown = (event) => {
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    const at = cursor ?? area.right;
    const move = { ArrowLeft: -MIN_DRAG_PIXELS, ArrowRight: MIN_DRAG_PIXELS }[event.key];
    const factor = { "+": 0.5, "-": 2 }[event.key];
    if (move) cursor = clamped(at + move);
    else if (factor) zoomTo(valueAt(at + (area.left - at) * factor), valueAt(at + (area.right - at) * factor));
    else if (event.key === "Escape") onZoom(null);
    else return;
    event.preventDefault();
    renderCursor();
  };
  new ResizeObserver(render).observe(plot);

  return {
    element,
    /** @param {View} next */
    draw(next) {
      view = next;
      render();
    },
  };
}
