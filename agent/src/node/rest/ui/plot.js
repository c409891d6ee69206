// The lag plot. The samples exist only in this browser tab.

import { bytes, element, note, svg } from "./dom.js";

/** @typedef {{time: number, leader: string | undefined, lags: Map<string, number>}} Sample */

/** The time axis grows through these spans, in minutes. */
const SPANS = [1, 2, 5];
const MINUTE_MS = 60_000;
export const HISTORY_MS = Math.max(...SPANS) * MINUTE_MS;
/** A line is interrupted between samples that are further apart. */
const MAX_GAP_MS = 8_000;
/** The number of `series-N` classes in the style sheet. */
const COLOURS = 6;
const HEIGHT = 190;
const MARGIN = { top: 10, right: 8, bottom: 24, left: 52 };

/**
 * @param {Sample[]} samples Oldest first.
 * @param {string[]} names All members. A member's position selects its colour.
 * @param {number} width
 */
export function renderPlot(samples, names, width) {
  const newest = samples.at(-1);
  const series = names
    .map((name, index) => ({ name, colour: `series-${index % COLOURS}` }))
    .filter(({ name }) => samples.some((sample) => sample.lags.has(name)));
  if (!newest || series.length === 0) return [note("No replica reports its position.")];

  const recorded = newest.time - (samples[0]?.time ?? 0);
  const span = SPANS.map((minutes) => minutes * MINUTE_MS).find((ms) => ms >= recorded) ?? HISTORY_MS;
  const peak = samples.reduce((most, sample) => Math.max(most, ...sample.lags.values()), 1024);
  const top = 2 ** Math.ceil(Math.log2(peak));
  const [left, right, bottom] = [MARGIN.left, width - MARGIN.right, HEIGHT - MARGIN.bottom];
  /** @param {number} time */
  const x = (time) => right - ((newest.time - time) / span) * (right - left);
  /** @param {number} lag */
  const y = (lag) => bottom - (lag / top) * (bottom - MARGIN.top);

  const grid = [0, top / 2, top].flatMap((lag) => [
    svg("line", { class: "grid", x1: left, x2: right, y1: y(lag), y2: y(lag) }),
    svg("text", { x: left - 8, y: y(lag) + 4, "text-anchor": "end" }, bytes(lag)),
  ]);
  const axis = [
    svg("text", { x: left, y: HEIGHT - 4 }, `−${span / MINUTE_MS} min`),
    svg("text", { x: right, y: HEIGHT - 4, "text-anchor": "end" }, "latest"),
  ];
  const markers = leaderChanges(samples).map(({ time, leader }) =>
    svg("line", { class: "marker", x1: x(time), x2: x(time), y1: MARGIN.top, y2: bottom }, svg("title", {}, `${leader} became the leader`)),
  );
  const lines = series.map(({ name, colour }) => svg("path", { class: colour, d: path(samples, name, x, y) }));
  const legend = series.map(({ name, colour }) => {
    const lag = newest.lags.get(name);
    const value = lag === undefined ? (name === newest.leader ? "leader" : "unknown") : bytes(lag);
    return element("li", `indicator ${colour}`, name, element("span", "muted", value));
  });
  if (markers.length > 0) legend.push(element("li", "leader-change", "Leader change"));
  const attributes = { viewBox: `0 0 ${width} ${HEIGHT}`, role: "img", "aria-label": "Replay lag of each replica over time" };
  return [svg("svg", attributes, ...grid, ...axis, ...markers, ...lines), element("ul", "legend", ...legend)];
}

/** @param {Sample[]} samples */
function leaderChanges(samples) {
  const led = samples.filter((sample) => sample.leader !== undefined);
  return led.filter((sample, index) => index > 0 && sample.leader !== led[index - 1]?.leader);
}

/**
 * @param {Sample[]} samples
 * @param {string} name
 * @param {(time: number) => number} x
 * @param {(lag: number) => number} y
 */
function path(samples, name, x, y) {
  const steps = samples.map((sample, index) => {
    const lag = sample.lags.get(name);
    if (lag === undefined) return "";
    const before = samples[index - 1];
    const point = `${x(sample.time).toFixed(1)} ${y(lag).toFixed(1)}`;
    // `h0` draws a dot for a sample without neighbours.
    return before?.lags.has(name) && sample.time - before.time <= MAX_GAP_MS ? `L${point}` : `M${point}h0`;
  });
  return steps.join("");
}
