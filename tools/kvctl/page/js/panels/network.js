// What the nodes believe about each other, and the demo's matrix of links.

import { hasControls } from '../app.js';
import { byId, h, patch } from '../dom.js';
import { plural } from '../format.js';
import { actionButton, chip, empty, status } from '../widgets.js';

/** Above this number of nodes, a ranking replaces the gossip matrix. */
const MATRIX_NODES_MAX = 9;
const RANKING_ROWS = 10;
const TONES = { alive: 'good', suspect: 'warn', down: 'bad' };

const nodeChip = (node) => chip(node.id, node.status.isOut ? 'is-out' : '');
const phi = (value) => (value == null ? '' : `φ ${value > 99 ? '> 99' : value.toFixed(1)}`);

function matrix(nodes, corner, cell) {
  return h('table.matrix',
    h('thead', h('tr', h('td', corner), nodes.map((node) => h('th', { key: node.id, scope: 'col' }, nodeChip(node))))),
    h('tbody', nodes.map((row) => h('tr', { key: row.id }, h('th', { scope: 'row' }, nodeChip(row)),
      nodes.map((column) => h('td', { key: column.id }, row === column ? h('span.hint', '·') : cell(row, column)))))));
}

export function renderGossip({ nodes, nodesById, overview }) {
  if (nodes.length < 2) return patch(byId('gossip'), empty('A single node has no other node to watch.'));
  if (overview) {
    const views = overview.suspects.map((view) => ({ ...view, node: nodesById.get(view.node) }));
    return patch(byId('gossip'), ranking(views.filter((view) => view.node)));
  }
  if (nodes.length > MATRIX_NODES_MAX) return patch(byId('gossip'), ranking(suspects(nodes)));
  patch(byId('gossip'), matrix(nodes, 'Row sees', (row, column) => {
    const view = row.is_up && row.gossip.find((entry) => entry.node === column.id);
    if (!view) return h('span.hint', 'no data');
    return [status(TONES[view.state] ?? 'idle', view.state), h('small', phi(view.phi))];
  }));
}

/** Orders the nodes by how much the others suspect them. */
function suspects(nodes) {
  const views = new Map(nodes.map((node) => [node.id, { node, down: 0, suspect: 0, phi: null }]));
  for (const entry of nodes.filter((node) => node.is_up).flatMap((node) => node.gossip)) {
    const view = views.get(entry.node);
    if (!view) continue;
    if (entry.state === 'down' || entry.state === 'suspect') view[entry.state] += 1;
    if (entry.phi != null) view.phi = Math.max(view.phi, entry.phi);
  }
  return [...views.values()].sort((a, b) => b.down - a.down || b.suspect - a.suspect || b.phi - a.phi);
}

function ranking(top) {
  const belief = ({ down, suspect }) => (down > 0 ? status('bad', `down, according to ${plural(down, 'node')}`)
    : suspect > 0 ? status('warn', `suspect, according to ${plural(suspect, 'node')}`) : status('good', 'alive'));
  return h('table',
    h('thead', h('tr', ['Most suspected', 'State', 'Highest phi'].map((name) => h('th', { scope: 'col' }, name)))),
    h('tbody', top.slice(0, RANKING_ROWS).map((view) =>
      h('tr', h('th', { scope: 'row' }, nodeChip(view.node)), h('td', belief(view)), h('td', phi(view.phi))))));
}

export function renderLinks({ nodes, demo }) {
  if (!hasControls()) return;
  patch(byId('links'), matrix(nodes.filter((node) => node.process), '', (row, column) => {
    const isCut = demo.cut_links.some((link) => link.includes(row.id) && link.includes(column.id));
    const label = `${isCut ? 'Restore' : 'Cut'} the link between ${row.id} and ${column.id}`;
    return actionButton(status(isCut ? 'bad' : 'good', h('span.wide-only', isCut ? 'cut' : 'linked')),
      { action: isCut ? 'restore' : 'cut', node: row.id, peer: column.id },
      { class: isCut ? 'danger' : null, title: label, 'aria-label': label });
  }));
}
