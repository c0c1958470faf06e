// Draws the path of a request. Each numbered mark is one step of the server's reply, in the same order.

import { h } from '../dom.js';
import { RADIUS, at, middle, polar, route, xy } from './geometry.js';

const CLIENT = { x: 0, y: 0, r: 22 };
/** The space that lines between nodes leave to the client and its arrows. */
export const CLIENT_SPACE = { ...CLIENT, r: 38 };

export function drawPath({ id, result }, shard, circles) {
  const steps = result.steps ?? [];
  const server = circles.get(result.served_by);
  // The leader or coordinator contacts the other replicas. Without one, the client has asked a replica itself.
  const relays = steps.filter(({ kind, state }) => state === 'ok' && (kind === 'leader' || kind === 'coordinator'));
  const relay = circles.get(relays.at(-1)?.node);
  const obstacles = [CLIENT_SPACE, ...circles.values()];
  const badges = [];
  const marks = steps.map((step, index) => {
    const mark = markOf(step, { result, shard, server, relay, obstacles, node: circles.get(step.node) });
    if (!mark) return null;
    // A number takes the first of its places that is free.
    const isFree = ({ x, y }) => badges.every((other) => Math.hypot(other.x - x, other.y - y) > 19);
    badges.push(mark.places.find(isFree) ?? mark.places[0]);
    return h('g.step', { class: `is-${step.state}`, '--index': index },
      mark.line && h('path.line', { d: mark.line }), mark.head && h('path.head', { d: mark.head }),
      h('g.badge', { transform: at(badges.at(-1)) }, h('circle', { r: 9.5 }), h('text', index + 1)));
  });
  // The key restarts the animation for each request.
  return h('g.request', { key: id }, h('circle.client', { r: CLIENT.r }), h('text.client-label', 'client'), marks);
}

/** Returns a step's line and arrowhead, if it has them, and the possible places of its number. */
function markOf(step, { result, shard, server, relay, obstacles, node }) {
  const arrow = (from, to, bends, share = 0.5) => {
    const { line, head, pointAt } = route(from, to, obstacles, bends);
    return { line, head, places: [share, 0.3, 0.7, 0.15].map(pointAt) };
  };
  switch (step.kind) {
    case 'hash': {
      if (result.position == null) return null;
      const [from, to] = [polar(result.position, RADIUS.label + 2), polar(result.position, RADIUS.outer - 6)];
      return { line: `M${xy(from)}L${xy(to)}`, places: [from] };
    }
    case 'shard':
      return shard && { places: [polar(middle(shard), RADIUS.inner - 12)] };
    case 'replica': {
      if (!node) return null;
      if (!relay) return arrow(CLIENT, node, [15]);
      if (node === relay) return beside(node);
      const outward = relay.x * node.y - relay.y * node.x >= 0 ? 1 : -1;
      return arrow(relay, node, [16, 32, 52].map((bend) => bend * outward), 0.62);
    }
    case 'reply':
      return server ? arrow(server, CLIENT, [15]) : beside(CLIENT);
    default:
      return node ? arrow(CLIENT, node, [15]) : beside(CLIENT);
  }
}

/** A step that happens within one node has a number and no arrow. */
function beside({ x, y, r }) {
  return { places: [[-1, -1], [1, -1], [-1, 1], [1, 1]].map(([dx, dy]) => ({ x: x + dx * r, y: y + dy * r })) };
}
