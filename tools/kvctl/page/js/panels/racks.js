// The sums of each rack or zone of a large cluster.

import { app, update } from '../app.js';
import { byId, h, patch } from '../dom.js';
import { bytes, count, rate } from '../format.js';
import { hasProblem, load, sum } from '../model.js';
import { button, status } from '../widgets.js';

const FIGURES = [
  { title: 'Stores', of: (node) => node.stores, format: count, style: 'optional' },
  { title: 'Leads', of: (node) => node.leaders, format: count },
  { title: 'Data', of: (node) => node.bytes, format: bytes },
  { title: 'Keys/s', of: load, format: rate, style: 'optional' },
];

const problems = (nodes) => nodes.filter(hasProblem).length;

/** Renders the racks, those with problems first. Returns the nodes of the selected rack, or else all nodes. */
export function renderRacks(state) {
  const racks = Map.groupBy(state.isLarge ? state.nodes : [], (node) => node.rack);
  const sorted = [...racks].sort(([a, ofA], [b, ofB]) => problems(ofB) - problems(ofA) || a.localeCompare(b));
  patch(byId('racks'), racks.size > 1 && h('table',
    h('thead', h('tr', ['Rack', 'Nodes up'].map((title) => h('th', { scope: 'col' }, title)),
      FIGURES.map(({ title, style }) => h('th.figure', { scope: 'col', class: style }, title)))),
    h('tbody', sorted.map(row))));
  return racks.get(app.rack) ?? state.nodes;
}

function row([rack, nodes]) {
  const up = nodes.filter((node) => node.is_up).length;
  const tone = up === 0 ? 'bad' : problems(nodes) > 0 ? 'warn' : 'good';
  const isSelected = app.rack === rack;
  const select = () => update({ rack: isSelected ? null : rack });
  const title = isSelected ? 'List all nodes' : 'List only the nodes of this rack';
  return h('tr', { key: rack },
    h('th', { scope: 'row' }, button(rack || 'none', select, { class: 'link', title, 'aria-pressed': isSelected })),
    h('td', status(tone, `${count(up)} of ${count(nodes.length)}`)),
    FIGURES.map(({ of, format, style }) => h('td.figure', { class: style }, format(sum(nodes.map(of))))));
}
