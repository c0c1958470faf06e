// The text beside the ring: an explanation or the details of the selection, and the legend.

import { app, clearSelection, hasControls } from '../app.js';
import { byId, h, patch } from '../dom.js';
import { bytes, clock, compact, count, plural, rate } from '../format.js';
import { describeReplica, isEventual, isOut, load, poolOrDefault, shardsOf, sum, toneOf } from '../model.js';
import { actionButton, button, chip, facts, status } from '../widgets.js';
import { isDense } from './bands.js';

const SECTOR_LEGEND = [
  ['healthy', 'Healthy shards'], ['degraded', 'Share with a problem'], ['leaderless', 'A shard cannot serve'],
];

export function renderDetails(state) {
  const pool = poolOrDefault(state, app.pool);
  const [shard, node] = [state.shardsById.get(app.shard), state.nodesById.get(app.node)];
  const content = shard ? shardDetails(state, shard) : node ? nodeDetails(node) : explanation(state, pool);
  patch(byId('details'), h('div', { key: shard ? 'shard' : node ? 'node' : 'pool' }, content));
  // The event log is below the fold in the demo, so the ring repeats its newest entry.
  const event = state.events.findLast(({ kind }) => kind !== 'scenario' && kind !== 'action');
  patch(byId('latest'), event && h('span', { title: event.text }, h('time', clock(event.t_ms)), ` ${event.text}`));
  patch(byId('legend'), legend(state, pool));
}

function explanation(state, pool) {
  if (!pool) return null;
  const nodes = plural(pool.replicas, 'node');
  const shards = sum(shardsOf(state, pool).map((part) => part.shards ?? 1));
  const keys = `Each key hashes to a point on the ring. The ring is cut into `
    + `${plural(shards, 'shard')}, and each has a copy, or replica, on ${nodes}.`;
  const paragraphs = {
    strong: [keys, 'One replica, the leader, orders the writes. If it fails, the others elect a new leader.'],
    eventual: [keys, 'There is no leader. Any replica accepts a write, and they merge their values later.'],
    meta: [`This shard stores the list of nodes and shards, on ${nodes}.`, 'Its leader decides where replicas belong.'],
  }[pool.mode] ?? [];
  const hint = state.overview ? 'Select a sector to see its worst shard, or a node to see its shards.'
    : state.isLarge ? 'Grey is healthy. Select a node to see its shards.' : 'Select a shard or a node.';
  return [paragraphs.map((text) => h('p', text)), h('p.hint', hint)];
}

function heading(title) {
  const close = () => {
    clearSelection();
    byId('ring').focus({ preventScroll: true });
  };
  return h('header', h('h3', title), button('×', close, { class: 'close', 'aria-label': 'Clear the selection' }));
}

function shardDetails(state, shard) {
  const hasLeader = !isEventual(state, shard);
  const canKill = Boolean(shard.leader) && !isOut(state, shard.leader);
  return [
    heading(`Shard ${shard.id}`),
    h('p', status(toneOf(shard.health), hasLeader && !shard.leader ? 'no leader' : shard.health)),
    h('ul.copies', shard.replicas.map((replica) => h('li',
      chip(replica.node, isOut(state, replica.node) ? 'is-out' : ''), describeReplica(state, replica)))),
    facts([
      ...(hasLeader ? [['Leader', shard.leader ?? 'none'], ['Term', count(shard.term)]] : []),
      ['Keys', compact(shard.keys)],
      ['Load', `${rate(load(shard))}/s`],
    ]),
    hasControls() && hasLeader && actionButton('Kill its leader', { action: 'kill', node: shard.leader },
      { class: 'danger', isDisabled: !canKill }),
  ];
}

function nodeDetails(node) {
  return [
    heading(['Node ', chip(node.id, node.status.isOut ? 'is-out' : '')]),
    h('p', status(node.status.tone, node.status.word)),
    node.error ? h('p.hint', node.error) : null,
    facts([
      ...node.name ? [['Name', node.name]] : [],
      ['Address', node.address], ['Rack', node.rack || 'none'], ['Stores', count(node.stores)],
      ['Leads', count(node.leaders)], ['Replicas', count(node.replicas)], ['Data', bytes(node.bytes)],
      ['Hints', count(node.hints)],
    ]),
    app.state.overview && button('List its shards', () => byId('shards-panel').scrollIntoView()),
  ];
}

function legend(state, pool) {
  const hasLeaders = pool?.mode !== 'eventual';
  const entries = state.overview ? SECTOR_LEGEND : [
    hasLeaders ? ['leader', 'Leader'] : ['owner', 'Replica'],
    hasLeaders && ['follower', 'Followers'],
    ['missing', 'Replica that is down'],
    ['joining', 'Replica moving in'],
    hasLeaders && ['elected', 'New leader'],
    ['leaderless', 'Cannot serve'],
    state.demo?.cut_links.length > 0 && ['cut', 'Cut link'],
  ];
  return h('ul', { class: isDense(shardsOf(state, pool)) && 'is-dense', 'aria-label': 'Legend' },
    entries.filter(Boolean).map(([style, text]) => h('li', h('i', { class: `is-${style}` }), text)));
}
