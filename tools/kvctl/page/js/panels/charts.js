// Charts of throughput and latency, with the events marked. Pointing at a chart shows the values of that second.

import { app } from '../app.js';
import { byId, h, patch } from '../dom.js';
import { clock, compact, latency, rate } from '../format.js';

const PLOT = { left: 52, right: 8, height: 96, bottom: 22 };
/** Points further apart than this are not connected, because the cluster gave no data in between. */
const GAP_MS = 3500;
/** The sign, name and row of each kind of event. Kinds have rows because one fault causes several in a second. */
const MARKS = {
  election: ['◆', 'election', 2],
  node_down: ['▼', 'node down', 1],
  node_left: ['▼', 'node down', 1],
  node_up: ['▲', 'node up', 1],
  node_joined: ['▲', 'node up', 1],
  action: ['●', 'action', 0],
};
const CHARTS = [
  {
    title: 'Keys per second',
    format: rate,
    scale: linearScale,
    hasSigns: true,
    lines: [['reads_per_s', 'reads', 'read'], ['writes_per_s', 'writes', 'write']],
  },
  {
    title: 'Latency in the nodes',
    format: latency,
    scale: logScale,
    lines: [
      ['read_p50_us', 'read p50', 'read'], ['read_p99_us', 'p99', 'read tail'],
      ['write_p50_us', 'write p50', 'write'], ['write_p99_us', 'p99', 'write tail'],
    ],
  },
];

let width = 0;
/** The pointer's distance from the left edge of the charts, or null. */
let pointerX = null;
let drawn = null;

export function startCharts() {
  const charts = byId('charts');
  const redraw = () => app.state?.cluster && renderCharts(app.state);
  new ResizeObserver(([entry]) => {
    width = Math.floor(entry.contentRect.width);
    requestAnimationFrame(redraw);
  }).observe(charts);
  charts.onpointermove = charts.onpointerleave = (event) => {
    pointerX = event.type === 'pointermove' ? event.clientX - charts.getBoundingClientRect().left : null;
    redraw();
  };
  const marks = new Map(Object.entries(MARKS).reverse().map(([kind, [sign, name]]) => [name, [kind, sign]]));
  patch(byId('chart-marks'), [...marks].map(([name, [kind, sign]]) =>
    h('span', h('span.event-mark', { class: kind, 'aria-hidden': true }, sign), ` ${name}`)));
}

export function renderCharts({ series, events, now_ms: nowMs }) {
  const end = Math.floor(nowMs / 1000) * 1000;
  const inputs = [end, series.at(-1)?.t_ms, events.at(-1)?.id, width, pointerX].join();
  if (width === 0 || inputs === drawn) return;
  drawn = inputs;
  const span = Math.min(15, Math.max(2, Math.ceil((end - (series[0]?.t_ms ?? end)) / 20_000))) * 20_000;
  const x = (ms) => Math.round(PLOT.left + (1 - (end - Math.min(ms, end)) / span) * (width - PLOT.left - PLOT.right));
  const points = series.filter((point) => point.t_ms >= end - span);
  const pointed = pointerX === null ? null : points.find((point) => x(point.t_ms) >= pointerX);
  const marks = events.filter((event) => MARKS[event.kind] && event.t_ms >= end - span);
  patch(byId('charts'), CHARTS.map((chart) => figure(chart, { points, pointed, marks, x, end, span })));
}

function figure({ title, format, scale, lines, hasSigns = false }, { points, pointed, marks, x, end, span }) {
  const { ticks, share } = scale(points.flatMap((point) => lines.map(([field]) => point[field] ?? 0)));
  const top = hasSigns ? 36 : 14;
  const base = top + PLOT.height;
  const y = (value) => (base - share(value) * PLOT.height).toFixed(1);
  const shown = pointed ?? points.at(-1);
  const times = [0, 1, 2, 3, 4].filter((index) => width > 480 || index % 2 === 0).map((index) => {
    const ms = end - span + (index * span) / 4;
    const anchor = index === 4 ? 'end' : index === 0 ? 'start' : 'middle';
    return h('text', { x: x(ms), y: base + 16, 'text-anchor': anchor }, index === 4 ? 'now' : clock(ms));
  });
  return h('figure',
    h('figcaption', h('h3', title, pointed ? ` at ${clock(pointed.t_ms)}` : ''), lines.map(([field, name, style]) =>
      h('span', h('i', { class: style }), `${name} `, h('b', format(shown?.[field]))))),
    h('svg', { width, height: base + PLOT.bottom, role: 'img', 'aria-label': `${title}, over time` },
      h('g', ticks.map(([value, label]) => h('g',
        h('path.grid', { d: `M${PLOT.left} ${y(value)}H${width - PLOT.right}` }),
        h('text', { x: PLOT.left - 8, y: y(value), dy: 4, 'text-anchor': 'end' }, label)))),
      h('g', times),
      h('g', marks.map(({ id, kind, t_ms: ms, text }) => h('g.event-mark', { key: id, class: kind },
        h('title', `${clock(ms)} ${text}`),
        h('path', { d: `M${x(ms)} ${hasSigns ? 10 + MARKS[kind][2] * 10 : top}V${base}` }),
        hasSigns && h('text', { x: x(ms), y: 10 + MARKS[kind][2] * 10, 'text-anchor': 'middle' }, MARKS[kind][0])))),
      lines.map(([field, , style]) => h('path.series', { class: style, d: trace(points, field, x, y) })),
      pointed && h('path.cursor', { d: `M${x(pointed.t_ms)} ${top}V${base}` })));
}

function trace(points, field, x, y) {
  return points.map((point, index) => {
    if (point[field] == null) return '';
    const before = points[index - 1];
    const isConnected = before?.[field] != null && point.t_ms - before.t_ms < GAP_MS;
    // A segment without length makes a single point visible.
    return `${isConnected ? 'L' : 'M'}${x(point.t_ms)} ${y(point[field])}${isConnected ? '' : 'h0'}`;
  }).join('');
}

/** Returns the labelled ticks for `values`, and a function that maps a value to a height from 0 to 1. */
function linearScale(values) {
  const max = Math.max(10, ...values);
  const power = 10 ** Math.floor(Math.log10(max));
  const top = [1, 2, 3, 4, 6, 8, 10].find((factor) => factor * power >= max) * power;
  return { ticks: [0, top / 2, top].map((value) => [value, compact(value)]), share: (value) => value / top };
}

/** Like `linearScale`, with a tick at each power of 10. A failover is 1,000 times slower than a normal request. */
function logScale(values) {
  const logs = values.filter((value) => value > 0).map(Math.log10);
  const [low, high] = [Math.floor(Math.min(2, ...logs)), Math.ceil(Math.max(4, ...logs))];
  const ticks = Array.from({ length: high - low + 1 }, (_, index) => 10 ** (low + index));
  return {
    ticks: ticks.map((value) => [value, latency(value)]),
    share: (value) => Math.max(0, Math.log10(value) - low) / (high - low),
  };
}
