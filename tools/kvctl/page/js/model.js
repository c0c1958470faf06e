// Derives what several views need from a snapshot of `/api/state`.

/** Above this number of nodes, colours no longer tell nodes apart, so the views emphasize problems instead. */
const NODES_MANY = 16;
const NODE_COLORS = 8;
/** How long a shard counts as newly elected. */
const ELECTED_MS = 10_000;

const number = (id) => Number(id.replace(/\D/g, ''));

/** Returns the class that sets `--node` to a node's colour. The colour depends only on the ID. */
export const colorOf = (id) => (id ? `c${(number(id) + NODE_COLORS - 1) % NODE_COLORS}` : '');

/** Returns the reads and writes per second of a node, shard or key. */
export const load = (item) => (item.reads_per_s ?? 0) + (item.writes_per_s ?? 0);

export const sum = (numbers) => numbers.reduce((a, b) => a + b, 0);

/** Adds indexes and derived fields to `state`. `previous` is the snapshot before it, or null. */
export function extend(state, previous) {
  const processes = new Map(state.demo?.nodes.map((process) => [process.id, process]));
  state.nodes.sort((a, b) => number(a.id) - number(b.id));
  for (const node of state.nodes) {
    node.process = processes.get(node.id);
    node.status = statusOf(node);
    // The page calls a node by its ID. Its card also has the name from `kvnode --name`, if that says anything more.
    if (node.name === node.id || node.name === node.address) node.name = null;
  }
  for (const shard of state.shards) {
    const before = previous?.shardsById.get(shard.id);
    const isNew = before && shard.leader && shard.leader !== before.leader;
    shard.electedMs = isNew ? state.now_ms : before?.electedMs;
    shard.isNewlyElected = Boolean(shard.leader) && state.now_ms - shard.electedMs < ELECTED_MS;
  }
  state.nodesById = new Map(state.nodes.map((node) => [node.id, node]));
  state.shardsById = new Map(state.shards.map((shard) => [shard.id, shard]));
  state.poolsById = new Map(state.pools.map((pool) => [pool.id, pool]));
  state.shardsByHealth = state.overview?.shards_by_health ?? {};
  for (const { health } of state.overview ? [] : state.shards) {
    state.shardsByHealth[health] = (state.shardsByHealth[health] ?? 0) + 1;
  }
  state.shardCount = sum(Object.values(state.shardsByHealth));
  state.isLarge = state.nodes.length > NODES_MANY;
  return state;
}

/** Returns a word for a node's condition, its tone, and whether the node is out of service. */
function statusOf({ process, is_up: isUp, state }) {
  if (process?.process === 'stopped') return { word: 'killed', tone: 'bad', isOut: true };
  if (process?.process === 'paused') return { word: 'paused', tone: 'warn', isOut: true };
  if (!isUp) return { word: state === 'dead' || state === 'replaced' ? state : 'down', tone: 'bad', isOut: true };
  if (process?.is_isolated) return { word: 'isolated', tone: 'warn', isOut: false };
  return state === 'active' ? { word: 'up', tone: 'good', isOut: false } : { word: state, tone: 'warn', isOut: false };
}

export const hasProblem = (node) => node.status.tone !== 'good' || Boolean(node.error);
export const isOut = (state, nodeId) => state.nodesById.get(nodeId)?.status.isOut ?? true;
export const isEventual = (state, shard) => state.poolsById.get(shard.pool)?.mode === 'eventual';
export const toneOf = (health) => ({ healthy: 'good', degraded: 'warn' })[health] ?? 'bad';

/** Returns the pool with the ID `id`, or else the first one that holds keys. */
export function poolOrDefault(state, id) {
  return state.poolsById.get(id) ?? state.pools.find((pool) => pool.mode !== 'meta') ?? state.pools[0];
}

/** Returns the shards of a pool in ring order. In an overview, each entry is a sector with its worst shard's ID. */
export function shardsOf(state, pool) {
  if (state.overview) return state.overview.sectors;
  return state.shards.filter((shard) => shard.pool === pool?.id).sort((a, b) => a.start - b.start);
}

/** Describes a replica in a few words, such as "follower, lag 3". */
export function describeReplica(state, replica) {
  const move = replica.move ? `, ${replica.move}` : '';
  if (isOut(state, replica.node)) return `${state.nodesById.get(replica.node)?.status.word ?? 'down'}${move}`;
  const lag = replica.lag != null && replica.role !== 'leader' ? `, lag ${replica.lag}` : '';
  return `${replica.role}${lag}${move}`;
}
