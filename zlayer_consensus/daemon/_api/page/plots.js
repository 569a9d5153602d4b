// The plots: the last five minutes of a few measurements, drawn by uPlot.

// Seconds that a plot shows: FIRST_WINDOW initially, growing to at most WINDOW.
const FIRST_WINDOW = 60;
const WINDOW = 300;
const MAX_STEP = 5; // seconds between two values that a line may join; those of the history are two apart
const FONT = "11px system-ui, sans-serif";

const style = getComputedStyle(document.documentElement);
const colour = (name) => () => style.getPropertyValue(`--${name}`).trim();

/** The colour of a member, which it keeps as long as the page is open. */
const members = [];
export function colourOf(id) {
  if (!members.includes(id)) members.push(id);
  return `member-${(members.indexOf(id) % 8) + 1}`;
}

/**
 * One plot.
 *
 * figure: the element that contains the plot and the readout (the latest value, or the one under the pointer).
 * show(values, incomplete): formats the readout. scale(number): formats an axis label. least: the axis maximum
 * for small values, so that noise looks like noise. fill: whether the area below the first line is tinted.
 */
export class Plot {
  #times = [];
  #values = new Map(); // by series: one value for each time
  #incomplete = []; // for each time
  #plot;
  #container;
  #output;
  #show;
  #scale;
  #least;
  #fill;

  constructor(figure, { show, scale = short, least, fill = false }) {
    this.#container = figure.querySelector(".plot");
    this.#output = figure.querySelector(".value");
    this.#show = show;
    this.#scale = scale;
    this.#least = least;
    this.#fill = fill;
    new ResizeObserver(() => this.#plot?.setSize(this.#size())).observe(this.#container);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.#plot?.redraw(false));
  }

  /**
   * Add a value for each series. time: in seconds since 1970; values: a Map from the name of a colour to a number;
   * incomplete: whether a value that matters is missing. Values that are not newer than the last ones are ignored.
   */
  add(time, values, incomplete = false) {
    const last = this.#times.at(-1);
    if (time <= last) return;
    if (time - last > MAX_STEP) this.add(last + 1, new Map()); // a gap
    const changed = [...values.keys()].some((name) => !this.#values.has(name));
    this.#times.push(time);
    this.#incomplete.push(incomplete);
    for (const name of values.keys()) {
      if (!this.#values.has(name)) this.#values.set(name, Array(this.#times.length - 1).fill(null));
    }
    for (const [name, column] of this.#values) column.push(values.get(name) ?? null);
    while (this.#times[0] < time - WINDOW) {
      this.#times.shift();
      this.#incomplete.shift();
      this.#values.forEach((column) => column.shift());
    }
    if (!this.#plot || changed) this.#draw();
    else this.#plot.setData(this.#data());
    this.#updateReadout(this.#plot.cursor.idx);
  }

  #data() {
    return [this.#times, ...this.#values.values()];
  }

  #size() {
    return { width: this.#container.clientWidth, height: this.#container.clientHeight };
  }

  #updateReadout(index) {
    const at = index ?? this.#times.length - 1;
    const values = new Map([...this.#values].map(([name, column]) => [name, column[at]]));
    this.#output.textContent = this.#show(values, this.#incomplete[at]);
  }

  #draw() {
    this.#plot?.destroy();
    const axis = {
      stroke: colour("faint"),
      font: FONT,
      grid: { stroke: colour("grid"), width: 1 },
      ticks: { show: false },
    };
    const options = {
      ...this.#size(),
      legend: { show: false },
      padding: [8, 4, 0, 0],
      cursor: { y: false, drag: { x: false, y: false }, points: { size: 7 } },
      scales: {
        x: { range: () => [Math.min(this.#times[0], this.#times.at(-1) - FIRST_WINDOW), this.#times.at(-1)] },
        y: { range: (_, low, high) => [0, Math.max(this.#least, high * 1.15)] },
      },
      axes: [
        { ...axis, grid: { show: false }, size: 22, splits: (_, __, from, to) => ticks(from, to), values: (plot, times) => times.map(ago(plot.scales.x.max)) },
        { ...axis, size: (_, labels) => axisWidth(labels ?? []), space: 32, values: (_, numbers) => numbers.map((number) => this.#scale(number)) },
      ],
      series: [
        {},
        ...[...this.#values.keys()].map((name, at) => ({
          stroke: colour(name),
          width: 1.75,
          fill: this.#fill && !at ? colour(`${name}-tint`) : undefined,
          points: { show: false, filter: besideGaps, size: 6, fill: colour(name) },
        })),
      ],
      hooks: { setCursor: [(plot) => this.#updateReadout(plot.cursor.idx)] },
    };
    this.#plot = new uPlot(options, this.#data(), this.#container);
  }
}

/** The indexes of a series' values that get a dot. Between two gaps, a line can be too short to be seen. */
function besideGaps(plot, series) {
  const column = plot.data[series];
  const isGap = (at) => column[at] === null;
  return [...column.keys()].filter((at) => !isGap(at) && (isGap(at - 1) || isGap(at + 1)));
}

const ruler = Object.assign(document.createElement("canvas").getContext("2d"), { font: FONT });

/** The pixels that a vertical axis needs for its labels and the gap beside them. Short labels do not move the plot. */
const axisWidth = (labels) => Math.max(44, ...labels.map((each) => Math.ceil(ruler.measureText(each).width) + 8));

function ticks(from, to) {
  const step = to - from > 150 ? 60 : to - from > 75 ? 30 : 15;
  const count = Math.floor((to - from - 4) / step);
  return Array.from({ length: count }, (_, at) => to - (count - at) * step);
}

const ago = (now) => (time) => {
  const seconds = Math.round(now - time);
  return seconds < 60 ? `−${seconds} s` : `−${seconds / 60} min`;
};

const compact = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });

/** A number in at most five characters. */
const short = (number) => compact.format(number);
