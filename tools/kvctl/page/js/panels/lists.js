// The event log, the moves in progress, and the hottest shards and keys.

import { app } from '../app.js';
import { byId, h, patch } from '../dom.js';
import { clock, count, rate, sentence } from '../format.js';
import { load } from '../model.js';
import { chip, data, empty, icon, prose, shardLink } from '../widgets.js';

const HOT_ROWS = 8;
const TONES = { warning: 'warn', error: 'bad' };

let shownEvents = null;

export function renderEvents({ events }) {
  // The server merges related events, so the text of an old one can change.
  const texts = events.map((event) => event.id + event.text).join();
  if (texts === shownEvents) return;
  shownEvents = texts;
  patch(byId('events'), events.length === 0 && h('li.empty', 'Elections, failures and moves will appear here.'),
    events.toReversed().map((event) => h('li', { key: event.id, 'data-kind': event.kind },
      h('time', clock(event.t_ms)),
      TONES[event.severity] ? icon(TONES[event.severity]) : h('i.dot'),
      h('span', prose(sentence(event.text))))));
}

export function renderMoves({ moves, overview }) {
  const omitted = overview ? overview.matching_moves - moves.length : 0;
  const none = overview && app.node ? `No replica is moving to or from ${app.node}.` : 'No replica is moving.';
  const end = (node, otherwise) => (node ? chip(node) : h('span.hint', otherwise));
  patch(byId('moves'), moves.length === 0 ? empty(none) : h('ul', moves.map(({ shard, from, to }) =>
    h('li', { key: `${shard} ${from} ${to}` },
      shardLink(shard), end(from, 'new'), h('span', { role: 'img', 'aria-label': 'to' }, '→'), end(to, 'removed')))),
  omitted > 0 && h('p.hint', prose(`And ${count(omitted)} more; see \`kvctl moves\`.`)));
}

export function renderHot(state) {
  patch(byId('hot'),
    ranking('Shards', state.shards, (shard) => shardLink(shard.id)),
    ranking('Keys', state.hot_keys, ({ key, keyspace, shard }) =>
      h('span', { title: `${key.text} in ${keyspace}, shard ${shard}` }, data(key), h('small', ` ${keyspace}`))));
}

function ranking(title, items, label) {
  const top = items.filter((item) => load(item) > 0).sort((a, b) => load(b) - load(a)).slice(0, HOT_ROWS);
  return h('div', h('h3', title), top.length === 0 ? empty('No requests.') : h('ol', top.map((item) => h('li',
    { '--share': (load(item) / load(top[0])).toFixed(2) },
    h('span.label', label(item)),
    h('b', { title: `${rate(item.reads_per_s)} reads, ${rate(item.writes_per_s)} writes` }, rate(load(item)))))));
}
