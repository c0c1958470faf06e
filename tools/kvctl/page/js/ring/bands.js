// Draws the shards of one pool as arcs: a wide band for the leader, and a thin band for each other replica.

import { app } from '../app.js';
import { h } from '../dom.js';
import { colorOf, isEventual, isOut, toneOf } from '../model.js';
import { RADIUS, alongRing, middle, sector } from './geometry.js';

/** The smallest shares of the ring that have room for a node's ID, a shard's ID, and the news of an election. */
const NODE_LABEL_MIN = 1 / 66;
const SHARD_LABEL_MIN = 1 / 40;
const ELECTED_LABEL_MIN = 1 / 12;
/** The least depth of a sector's bar, so that one shard among hundreds is visible. */
const BAR_MIN = 3;

/** Returns whether the shards are too narrow for labels and outlines. */
export const isDense = (shards) => shards.length * NODE_LABEL_MIN > 1;

export function drawBands(state, shards) {
  // Arcs of one style share a path, so that 800 shards need a few elements instead of thousands.
  const paths = new Map();
  const add = (style, outline) => paths.set(style, (paths.get(style) ?? '') + outline);
  const labels = [];
  for (const [index, shard] of shards.entries()) {
    const width = shard.end - shard.start;
    for (const band of bandsOf(state, shard)) {
      const style = styleOf(state, index, band);
      add(style, sector(shard, band.inner, band.outer));
      const label = band.replica?.node ?? '?';
      const hasRoom = width >= NODE_LABEL_MIN * Math.max(1, label.length / 2);
      if (band.outer - band.inner > 13 && hasRoom) {
        const transform = alongRing(middle(shard), (band.inner + band.outer) / 2);
        labels.push(h('text.on-band', { class: style, transform }, label));
      }
    }
    if (shard.health === 'unavailable') {
      add('mark-bad', sector(shard, RADIUS.mark - 1, RADIUS.mark + (width >= NODE_LABEL_MIN ? 3 : 18)));
    }
    labels.push(shardLabel(shard));
  }
  const sorted = [...paths].sort(([a], [b]) => (a < b ? -1 : 1));
  return h('g.bands', { class: isDense(shards) && 'is-dense' },
    h('g', sorted.map(([style, d]) => h('path', { key: style, class: style, d }))), h('g', labels));
}

/** Draws the ring of an overview. A bar shows each sector's share of problems, and ticks show one node's shards. */
export function drawSectors({ overview: { sectors }, shards }, pool) {
  const path = (style, parts, outline) => h('path', { class: style, d: parts.map(outline).join('') });
  const depth = (part) => BAR_MIN + ((RADIUS.outer - RADIUS.leader - BAR_MIN) * part.problems) / part.shards;
  const isHeld = (shard) => shard.pool === pool?.id && shard.replicas.some((replica) => replica.node === app.node);
  return h('g.bands.is-dense',
    path('neutral is-odd', sectors, (part) => sector(part, RADIUS.leader, RADIUS.outer)),
    path('missing', sectors.filter((part) => part.problems > 0),
      (part) => sector(part, RADIUS.outer - depth(part), RADIUS.outer)),
    path('mark-bad', sectors.filter((part) => toneOf(part.health) === 'bad'),
      (part) => sector(part, RADIUS.mark, RADIUS.label)),
    path(`is-selected ${colorOf(app.node)}`, shards.filter(isHeld),
      (shard) => sector(shard, RADIUS.inner + 4, RADIUS.leader - 4)));
}

function shardLabel({ id, start, end, isNewlyElected }) {
  const position = (start + end) / 2;
  const hasRoom = end - start >= SHARD_LABEL_MIN;
  // The mark of a request's key would cover the label.
  const isCovered = id === app.shard && Math.abs(app.path?.result.position - position) < 0.04;
  if (isCovered || !(hasRoom || isNewlyElected)) return null;
  const elected = end - start >= ELECTED_LABEL_MIN ? `◆ ${id}: new leader` : hasRoom ? `◆${id}` : '◆';
  const style = (isNewlyElected || id === app.shard) && 'is-strong';
  const transform = alongRing(position, RADIUS.label);
  return h('text.shard-label', { class: style, transform }, isNewlyElected ? elected : id);
}

/** Returns the bands of a shard from the outside in. The leader's band has no replica while there is no leader. */
function bandsOf(state, shard) {
  const split = (replicas, inner, outer, kind) => replicas.map((replica, index) => {
    const step = (outer - inner) / replicas.length;
    return { replica, kind, outer: outer - index * step, inner: outer - (index + 1) * step + Math.min(2, step / 4) };
  });
  if (isEventual(state, shard)) return split(shard.replicas, RADIUS.inner, RADIUS.outer, 'owner');
  const leader = shard.replicas.find((replica) => replica.node === shard.leader);
  return [
    { replica: leader, kind: 'leader', inner: RADIUS.leader + 2, outer: RADIUS.outer },
    ...split(shard.replicas.filter((replica) => replica !== leader), RADIUS.inner, RADIUS.leader, 'follower'),
  ];
}

function styleOf(state, index, { replica, kind }) {
  if (!replica) return 'leaderless';
  const isSelected = app.node === replica.node;
  const emphasis = isSelected ? 'is-selected' : app.node ? 'is-faded' : '';
  if (isOut(state, replica.node)) return `missing ${emphasis}`;
  if (replica.move === 'joining') return `joining ${colorOf(replica.node)} ${emphasis}`;
  // Without colours, alternating shades tell neighbouring shards apart.
  const color = state.isLarge && !isSelected ? `neutral ${index % 2 ? 'is-odd' : ''}` : colorOf(replica.node);
  return `${kind} ${color} ${emphasis}`;
}
