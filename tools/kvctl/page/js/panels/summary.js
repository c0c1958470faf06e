// The top of the page: notices, the cluster's health, the checker's verdict and the counters.

import { announce, app, update } from '../app.js';
import { byId, h, patch } from '../dom.js';
import { clock, count, duration, plural, rate, sentence, total } from '../format.js';
import { toneOf } from '../model.js';
import { button, command, icon, prose } from '../widgets.js';

const isOld = () => app.isServerGone || app.state?.is_reachable === false;

/** Renders the parts that exist even without a cluster. */
export function renderNotices() {
  const { state, toast } = app;
  const ageMs = state?.cluster ? state.age_ms + Date.now() - app.receivedMs : null;
  const tagline = state?.demo ? 'Real nodes on this machine. Break them, and see what happens to the data.'
    : state?.cluster && `Cluster ${state.cluster.id}, epoch ${state.cluster.epoch}. This page is read-only.`;
  const buildNote = state?.demo?.build_note;
  patch(byId('tagline'), tagline, buildNote ? prose(` ${buildNote}`) : null);
  const live = state?.overview ? `Live, figures up to ${duration(state.report_age_ms)} old` : 'Live';
  patch(byId('freshness'), ageMs != null && (isOld() ? h('b.old', `${duration(ageMs)} old`) : h('b.live', live)));
  patch(byId('notice'), notice(state));
  patch(byId('toast'), toast && h('div', icon(toast.ok ? 'good' : 'bad'),
    h('div', h('p', prose(sentence(toast.message))), command(toast.command)),
    button('×', () => update({ toast: null }), { class: 'close', 'aria-label': 'Dismiss' })));
  const title = isOld() ? 'ringkv: no connection'
    : state?.cluster && !state.error ? `ringkv: ${state.cluster.health}` : 'ringkv';
  if (document.title !== title) document.title = title;
}

/** The time at which the data on the page was current. It stays fixed, so that the alert is spoken only once. */
let lastSeenMs = null;

function notice(state) {
  if (!isOld()) lastSeenMs = null;
  else if (state?.cluster) lastSeenMs ??= app.receivedMs - state.age_ms;
  const old = lastSeenMs ? `The page shows old data, from ${clock(lastSeenMs)}, and keeps trying.`
    : 'The page keeps trying.';
  const box = (tone, title, text, detail) => h('div.notice', { class: tone }, icon(tone),
    h('div', h('p', h('strong', title), ` ${text}`), detail ? h('small', { 'aria-live': 'off' }, detail) : null));
  if (app.isServerGone) {
    return box('bad', 'The kvctl process that serves this page does not answer.', old,
      state?.demo ? 'Run kvctl demo --ui again, and open the address that it prints.'
        : 'The cluster itself may be fine. Run kvctl dashboard again, and open the address that it prints.');
  }
  if (app.isRefused) {
    return box('bad', 'The token is missing or wrong.', 'Open the whole address that kvctl printed, with its #token.');
  }
  if (!state || (!state.cluster && !state.error)) return box('idle', 'Connecting to the cluster.', '');
  if (!state.is_reachable) return box('bad', 'The cluster is unreachable: no node answers.', old, state.error);
  return null;
}

let announced = null;

export function renderSummary(state) {
  const last = state.series.at(-1);
  const perSecond = (value) => (isOld() || !last ? 'in total' : `${rate(value)} per second`);
  const counter = (id, label, value, note) => h('div', { id }, h('dt', label), h('dd', total(value)), h('dd', note));
  const [health, verdict] = [healthOf(state), state.demo && verdictOf(state.demo.verdict)];
  patch(byId('summary'),
    tile('health', health, findings(state)),
    verdict && tile('verdict', verdict),
    h('dl.counters.panel',
      counter('writes', 'Writes', state.totals.writes, perSecond(last?.writes_per_s)),
      counter('reads', 'Reads', state.totals.reads, perSecond(last?.reads_per_s)),
      counter('keys', 'Keys', state.totals.keys, 'estimated'),
      counter('elections', 'Elections', state.totals.elections, 'in all shards')));
  const news = `${health.title}. ${verdict?.title ?? ''}`;
  if (announced && announced !== news) announce(news);
  announced = news;
}

function tile(id, { tone, title, text, detail }, extra) {
  return h('div.tile.panel', { id, class: tone }, icon(tone),
    h('div', h('div.tile-title', h('h2', title), extra), h('p', text), detail ? h('p', sentence(detail)) : null));
}

function healthOf(state) {
  if (app.isServerGone) return { tone: 'idle', title: 'Health unknown', text: 'The page receives no news.' };
  if (!state.is_reachable) return { tone: 'bad', title: 'Unreachable', text: 'No node answers.' };
  if (state.error) return { tone: 'warn', title: 'Health unknown', text: state.error };
  const { health } = state.cluster;
  const shards = (wanted) => state.shardsByHealth[wanted] ?? 0;
  const [unavailable, refusing, degraded] = ['unavailable', 'refusing writes', 'degraded'].map(shards);
  const nodes = `${state.nodes.filter((node) => node.is_up).length} of ${plural(state.nodes.length, 'node')} up`;
  const serving = unavailable > 0 ? `${count(unavailable)} of ${plural(state.shardCount, 'shard')} refuse calls.`
    : refusing > 0 ? `${count(refusing)} of ${plural(state.shardCount, 'shard')} serve only reads.`
    : degraded > 0 ? `Every shard serves, ${count(degraded)} with a replica down or behind.` : 'Every shard serves.';
  const isPartial = health === 'unavailable' && unavailable < state.shardCount;
  const title = isPartial ? 'Partly unavailable' : health[0].toUpperCase() + health.slice(1);
  return { tone: toneOf(health), title, text: nodes, detail: serving };
}

/** The findings open above the page, so that a fault does not move the buttons under the pointer. */
function findings({ cluster }) {
  if (cluster.findings.length === 0 || isOld()) return null;
  return h('details', h('summary', plural(cluster.findings.length, 'finding')),
    h('ul.panel', cluster.findings.map((text) => h('li', prose(sentence(text))))));
}

function verdictOf({ state, acknowledged, verified, lost, detail }) {
  const text = [
    h('b', total(acknowledged)), '\u00a0acknowledged, ', h('b', total(verified)), '\u00a0verified, ',
    h('b', total(lost)), '\u00a0lost',
  ];
  if (state === 'lost') return { tone: 'bad', title: 'Acknowledged data was lost', text, detail };
  if (state === 'starting') return { tone: 'idle', title: 'The checker is starting', text };
  return isOld() ? { tone: 'idle', title: 'The checker cannot verify now', text }
    : { tone: 'good', title: 'No data lost', text, detail: 'A checker keeps writing, and reads it all back.' };
}
