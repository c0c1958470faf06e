// The ring: the shards of one pool around the nodes, with links, moves, the selection and a request's path.

import { app, clearSelection, selectNode, selectShard, update } from '../app.js';
import { byId, h, patch } from '../dom.js';
import { colorOf, isOut, poolOrDefault, shardsOf } from '../model.js';
import { button, iconPaths } from '../widgets.js';
import { drawBands, drawSectors } from './bands.js';
import { RADIUS, at, connect, middle, placeNodes, polar, positionOf, route, sector } from './geometry.js';
import { CLIENT_SPACE, drawPath } from './path.js';

/** Up to this number of nodes, the demo's intact links are drawn too. */
const MESH_NODES_MAX = 7;
/** A smaller node has room only for its number, and is filled if it has a problem. */
const ICON_RADIUS_MIN = 12;

const visibleShards = () => shardsOf(app.state, poolOrDefault(app.state, app.pool));

export function startRing() {
  const ring = byId('ring');
  ring.onclick = (event) => {
    if (event.target.closest('.node')) return;
    const point = new DOMPoint(event.clientX, event.clientY).matrixTransform(ring.getScreenCTM().inverse());
    const [position, radius] = [positionOf(point), Math.hypot(point.x, point.y)];
    const shard = visibleShards().find(({ start, end }) => start <= position && position < end);
    if (shard && radius >= RADIUS.inner && radius <= RADIUS.label + 12) selectShard(shard.id);
    else clearSelection();
  };
  ring.onkeydown = (event) => {
    if (event.key === 'Escape') clearSelection();
    const step = { ArrowRight: 1, ArrowDown: 1, ArrowLeft: -1, ArrowUp: -1 }[event.key];
    if (!step || event.altKey) return;
    event.preventDefault();
    const shards = visibleShards();
    const index = shards.findIndex((shard) => shard.id === app.shard);
    selectShard(shards.at(index < 0 ? Math.min(step, 0) : (index + step) % shards.length)?.id);
  };
}

export function renderRing(state) {
  const pool = poolOrDefault(state, app.pool);
  const byRack = (a, b) => a.rack.localeCompare(b.rack);
  const circles = placeNodes(state.overview ? state.nodes.toSorted(byRack) : state.nodes);
  const shard = state.shardsById.get(app.shard);
  const selected = shard?.pool === pool?.id ? shard : null;
  const pools = state.pools.toSorted((a, b) => (a.mode === 'meta') - (b.mode === 'meta'));
  patch(byId('pools'), pools.map((each) => poolButton(each, each === pool, pools)));
  patch(byId('ring'),
    state.overview ? drawSectors(state, pool) : drawBands(state, shardsOf(state, pool)),
    h('g', drawLinks(state, circles)),
    h('g', selected && drawSelection(state, selected, circles)),
    h('g', !state.isLarge && drawMoves(state, circles)),
    app.path && drawPath(app.path, selected, circles),
    h('g', state.nodes.map((node) => drawNode(state, node, circles.get(node.id), selected, pool))));
}

function poolButton(pool, isCurrent, pools) {
  const name = { strong: 'Strong', eventual: 'Eventual', meta: 'Cluster map' }[pool.mode] ?? pool.mode;
  const isUnique = pools.filter((other) => other.mode === pool.mode).length === 1;
  const title = pool.mode === 'meta' ? 'The shard that stores the list of nodes and shards'
    : `Keyspaces: ${pool.keyspaces.map((keyspace) => keyspace.name).join(', ')}`;
  const choose = () => update({ pool: pool.id, shard: null, path: null });
  return button(isUnique ? name : `${name} ${pool.id}`, choose, { key: pool.id, title, 'aria-pressed': isCurrent });
}

function drawLinks(state, circles) {
  if (!state.demo) return null;
  const cuts = new Set(state.demo.cut_links.flatMap(([a, b]) => [`${a} ${b}`, `${b} ${a}`]));
  return state.nodes.flatMap((a, index) => state.nodes.slice(index + 1).map((b) => {
    const [from, to] = [circles.get(a.id), circles.get(b.id)];
    const { line, pointAt } = app.path ? route(from, to, [CLIENT_SPACE], [0, -48]) : connect(from, to);
    if (cuts.has(`${a.id} ${b.id}`)) {
      // Links between opposite nodes all meet in the centre, so their crosses lie elsewhere.
      const share = Math.hypot(from.x + to.x, from.y + to.y) < 60 ? 0.25 : 0.5;
      const transform = at(pointAt(share));
      return h('g.cut', h('path', { d: line }), h('path.cross', { transform, d: 'M-5-5L5 5M5-5L-5 5' }));
    }
    const isShown = state.nodes.length <= MESH_NODES_MAX && !a.status.isOut && !b.status.isOut && !app.path;
    return isShown && h('path.wire', { d: line });
  }));
}

/** Outlines the selected shard, and connects it to the nodes that hold it. */
function drawSelection(state, shard, circles) {
  const anchor = polar(middle(shard), RADIUS.inner);
  const obstacles = state.isLarge ? [] : [...circles.values()];
  const spokes = shard.replicas.filter((replica) => circles.has(replica.node) && !app.path).map(({ node }) => {
    const style = isOut(state, node) ? 'is-out' : node === shard.leader ? 'is-leader' : '';
    const { line } = route(anchor, circles.get(node), obstacles, [0, 25, -25, 50, -50]);
    return h('path.spoke', { class: `${colorOf(node)} ${style}`, d: line });
  });
  return [h('path.selection', { d: sector(shard, RADIUS.inner, RADIUS.outer + 1) }), spokes];
}

function drawMoves(state, circles) {
  const moves = state.moves.filter(({ from, to }) => from !== to && circles.has(from) && circles.has(to));
  return [...new Map(moves.map((move) => [`${move.from} ${move.to}`, move]))].map(([key, { from, to }]) => {
    const { line, head } = route(circles.get(from), circles.get(to), [...circles.values()], [12, 30, 45]);
    return h('g.move', { key, class: colorOf(to) }, h('path.line', { d: line }), h('path.head', { d: head }));
  });
}

function drawNode(state, node, circle, shard, pool) {
  const { word, tone, isOut: isNodeOut } = node.status;
  const isHolder = shard?.replicas.some((replica) => replica.node === node.id);
  const isSelected = node.id === app.node;
  const isTiny = circle.r < ICON_RADIUS_MIN;
  const style = [
    isTiny && `is-tiny ${tone}`,
    state.isLarge && !isSelected && !isHolder ? 'neutral' : colorOf(node.id),
    isNodeOut && 'is-out',
    isSelected && 'is-selected',
  ];
  const { r } = circle;
  const hasCaption = r > 20 && !circle.isPacked;
  const corner = `${at({ x: r * 0.75, y: -r * 0.75 })} scale(${Math.min(1.15, r / 20)}) translate(-8 -8)`;
  const props = { key: node.id, class: style.filter(Boolean).join(' '), transform: at(circle), '--radius': r };
  return h('g.node', { ...props, onclick: () => selectNode(node.id) },
    h('title', `${node.id}: ${word}`), h('circle', { r }), h('text.id', isTiny ? node.id.slice(1) : node.id),
    tone !== 'good' && !isTiny && h('g.icon', { class: tone, transform: corner }, iconPaths(tone)),
    hasCaption && h('text.caption', { class: tone !== 'good' && tone, y: circle.y < -60 ? -r - 12 : r + 13 },
      tone === 'good' ? captionOf(state, node, shard, pool) : word));
}

function captionOf(state, node, shard, pool) {
  if (shard) return shard.replicas.find((replica) => replica.node === node.id)?.role ?? '';
  if (state.overview) return '';
  const shards = state.shards.filter((each) => each.pool === pool?.id);
  if (pool?.mode !== 'eventual') return `leads ${shards.filter((each) => each.leader === node.id).length}`;
  return `holds ${shards.filter((each) => each.replicas.some((replica) => replica.node === node.id)).length}`;
}
