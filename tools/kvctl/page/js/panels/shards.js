// The table of all shards, with their leaders, terms and lag.

import { app, update } from '../app.js';
import { byId, h, patch } from '../dom.js';
import { bytes, compact, count, plural, rate } from '../format.js';
import { describeReplica, isEventual, isOut, toneOf } from '../model.js';
import { button, chip, empty, shardLink, status } from '../widgets.js';

/** The table grows by this many rows at a time, because 800 rows are too slow to update with each snapshot. */
const PAGE_ROWS = 50;
const COLUMNS = [
  ['Shard'], ['Health'], ['Leader'], ['Term', 'figure'], ['Other replicas, with lag'], ['Keys', 'figure optional'],
  ['SSTables', 'figure optional'], ['Reads/s', 'figure optional'], ['Writes/s', 'figure optional'],
];

let rowsMax = PAGE_ROWS;

export function startShards() {
  byId('shard-filter').oninput = byId('only-problems').onchange = () => {
    rowsMax = PAGE_ROWS;
    update({ filter: byId('shard-filter').value.trim().toLowerCase() });
  };
}

export function renderShards(state) {
  const { filter } = app;
  const { overview } = state;
  const onlyProblems = byId('only-problems').checked;
  const isMeta = (shard) => state.poolsById.get(shard.pool)?.mode === 'meta';
  const listed = overview ? state.shards.slice(0, overview.listed_shards)
    : state.shards.toSorted((a, b) => isMeta(a) - isMeta(b));
  const shards = listed
    .filter((shard) => !onlyProblems || shard.health !== 'healthy')
    .filter((shard) => shard.id.includes(filter) || shard.replicas.some((replica) => replica.node === filter));
  const showMore = () => {
    rowsMax += PAGE_ROWS;
    update();
  };
  patch(byId('shards-note'), overview && describeList(overview));
  patch(byId('shards'),
    shards.length === 0 ? empty(filter ? 'No shard matches.' : 'No shard has a problem.') : h('table',
      h('thead', h('tr', COLUMNS.map(([name, style]) => h('th', { scope: 'col', class: style }, name)))),
      h('tbody', shards.slice(0, rowsMax).map((shard) => row(state, shard)))),
    shards.length > rowsMax && button(`Show more (${count(shards.length - rowsMax)} left)`, showMore));
}

function describeList({ listed_shards: listed, matching_shards: matching }) {
  const shards = `${plural(matching, 'shard')}${app.node ? ` on ${app.node}` : ''}, those with problems first.`;
  return listed < matching ? `${count(listed)} of ${shards} The filter finds the others.` : shards;
}

function row(state, shard) {
  const copies = shard.replicas.filter((replica) => replica.node !== shard.leader).map((replica) => {
    const out = isOut(state, replica.node);
    const note = out ? 'down' : replica.move ?? (replica.role === 'owner' ? '' : count(replica.lag));
    const title = describeReplica(state, replica);
    return h('span.copy', { title }, chip(replica.node, out ? 'is-out' : 'soft'), note);
  });
  const cells = [
    status(toneOf(shard.health), h('span.wide-only', shard.health)),
    shard.leader ? chip(shard.leader) : h('span.hint', isEventual(state, shard) ? 'eventual' : 'none'),
    count(shard.term), copies, compact(shard.keys), bytes(shard.bytes), rate(shard.reads_per_s),
    rate(shard.writes_per_s),
  ];
  return h('tr', { key: shard.id, class: shard.id === app.shard && 'is-selected' },
    h('th', { scope: 'row' }, shardLink(shard.id)),
    cells.map((cell, index) => h('td', { class: COLUMNS[index + 1][1] }, cell)));
}
