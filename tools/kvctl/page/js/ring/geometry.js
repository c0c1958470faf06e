// Coordinates on the ring. The origin is the centre, and a position from 0 to 1 runs clockwise from the top.

/** Radii, from the inside out: the bands of the followers, the band of the leaders, marks, and labels. */
export const RADIUS = { inner: 182, leader: 204, outer: 232, mark: 236, label: 249 };

const round = (n) => Math.round(n * 10) / 10;
export const xy = ({ x, y }) => `${round(x)} ${round(y)}`;
export const at = (point) => `translate(${xy(point)})`;
export const middle = (shard) => (shard.start + shard.end) / 2;

export function polar(position, radius) {
  const angle = position * 2 * Math.PI;
  return { x: radius * Math.sin(angle), y: -radius * Math.cos(angle) };
}

export const positionOf = ({ x, y }) => (Math.atan2(x, -y) / (2 * Math.PI) + 1) % 1;

/** Returns the outline of a shard between two radii, with a gap to its neighbours if it is wide enough. */
export function sector({ start, end }, inner, outer) {
  const gap = end - start > 1 / 200 ? 0.0009 : 0;
  const [from, to, large] = [start + gap, end - gap, end - start > 0.5 ? 1 : 0];
  return `M${xy(polar(from, outer))}A${outer} ${outer} 0 ${large} 1 ${xy(polar(to, outer))}`
    + `L${xy(polar(to, inner))}A${inner} ${inner} 0 ${large} 0 ${xy(polar(from, inner))}Z`;
}

/** Returns the transform of a label that follows the ring and is never upside down. */
export function alongRing(position, radius) {
  const degrees = position * 360 + (position > 0.25 && position < 0.75 ? 180 : 0);
  return `${at(polar(position, radius))} rotate(${round(degrees)})`;
}

/** Returns a map from each node's ID to its circle `{x, y, r}` inside the ring. */
export function placeNodes(nodes) {
  const n = nodes.length;
  const [orbit, r] = n <= 5 ? [116, 27] : n <= 9 ? [128, 22] : [150, 18];
  const circles = n <= 16 ? nodes.map((_, index) => ({ ...polar(index / n, orbit), r })) : grid(n);
  return new Map(nodes.map((node, index) => [node.id, circles[index]]));
}

/** Returns `count` circles in reading order, on the widest hexagonal grid that fits inside the ring. */
function grid(count) {
  for (let step = 60; ; step *= 0.98) {
    const circles = [];
    const reach = Math.ceil(RADIUS.inner / step) + 2;
    for (let row = -reach; row <= reach; row++) {
      for (let column = -reach; column <= reach; column++) {
        const [x, y] = [(column + (row & 1) / 2) * step, row * step * 0.866];
        if (Math.hypot(x, y) + step / 2 < RADIUS.inner - 4) circles.push({ x, y, r: step * 0.46, isPacked: true });
      }
    }
    if (circles.length < count) continue;
    circles.sort((a, b) => Math.hypot(a.x, a.y) - Math.hypot(b.x, b.y));
    return circles.slice(0, count).sort((a, b) => a.y - b.y || a.x - b.x);
  }
}

/**
 * Connects the edges of two circles by a curve that bends `bend` units to its left.
 * Returns the curve, an arrowhead for its end, and a function from a share of its length to a point on it.
 */
export function connect(from, to, bend = 0) {
  const length = Math.hypot(to.x - from.x, to.y - from.y) || 1;
  const control = {
    x: (from.x + to.x) / 2 + (2 * bend * (to.y - from.y)) / length,
    y: (from.y + to.y) / 2 - (2 * bend * (to.x - from.x)) / length,
  };
  const [start, end] = [toward(from, control, (from.r ?? 0) + 3), toward(to, control, (to.r ?? 0) + 4)];
  const back = toward(end, control, 8);
  const [dx, dy] = [(end.y - back.y) * 0.55, (back.x - end.x) * 0.55];
  return {
    line: `M${xy(start)}Q${xy(control)} ${xy(end)}`,
    head: `M${xy(end)}L${xy({ x: back.x + dx, y: back.y + dy })}L${xy({ x: back.x - dx, y: back.y - dy })}Z`,
    pointAt: (share) => between(between(start, control, share), between(control, end, share), share),
  };
}

/** Like `connect`, with the first of `bends` that avoids the circles in `obstacles`, or else the best one. */
export function route(from, to, obstacles, bends) {
  const others = obstacles.filter((circle) => circle !== from && circle !== to);
  const curves = bends.map((bend) => connect(from, to, bend));
  const clearances = curves.map(({ pointAt }) => Math.min(14, ...[1, 2, 3, 4, 5, 6, 7, 8, 9].flatMap((tenths) => {
    const { x, y } = pointAt(tenths / 10);
    const toRing = RADIUS.inner + 12 - Math.hypot(x, y);
    return [toRing, ...others.map((other) => Math.hypot(other.x - x, other.y - y) - other.r)];
  })));
  return curves[clearances.indexOf(Math.max(...clearances))];
}

function between(from, to, share) {
  return { x: from.x + (to.x - from.x) * share, y: from.y + (to.y - from.y) * share };
}

function toward(from, to, distance) {
  return between(from, to, distance / (Math.hypot(to.x - from.x, to.y - from.y) || 1));
}
