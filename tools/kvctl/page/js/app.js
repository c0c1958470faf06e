// The state that the views share: the cluster's last snapshot, and what the user has selected.

export const app = {
  /** The last reply of `/api/state`, as `model.js` extends it. */
  state: null,
  /** The time of that reply, by the browser's clock. */
  receivedMs: 0,
  /** Whether the kvctl process that serves this page has stopped answering. */
  isServerGone: false,
  /** Whether that process has refused the token. */
  isRefused: false,
  /** The secret that each request needs, from the fragment of the address. */
  token: null,
  /** The IDs of the pool on the ring, and of the selected shard or node. */
  pool: null,
  shard: null,
  node: null,
  /** The rack whose nodes are listed, or null for all. */
  rack: null,
  /** The text by which the table of shards is filtered. */
  filter: '',
  /** The result that the console shows. */
  result: null,
  /** The same result while the ring shows its path: `{id, result}`. */
  path: null,
  /** The outcome of the last action: `{ok, message, command}`. */
  toast: null,
};

/** Changes the state, and has all views rendered. */
export function update(changes = {}) {
  Object.assign(app, changes);
  document.dispatchEvent(new Event('update'));
}

export const hasControls = () => Boolean(app.state?.demo);

/** Has screen readers speak `text`. */
export function announce(text) {
  document.getElementById('announcer').textContent = text;
}

export function selectShard(id) {
  const shard = app.state.shardsById.get(id);
  // An overview lacks most shards, so the pool comes from the ID.
  const isKnown = shard || (id && app.state.overview);
  update({ shard: isKnown ? id : null, pool: isKnown ? parseInt(id.slice(1)) : app.pool, node: null, path: null });
  if (shard) announce(`Shard ${id} is ${shard.health}.${shard.leader ? ` Its leader is ${shard.leader}.` : ''}`);
}

export function selectNode(id) {
  update({ node: app.node === id ? null : id, shard: null, path: null });
}

export function clearSelection() {
  update({ shard: null, node: null, path: null });
}

let pathCount = 0;

/** Shows a request's result in the console, and its path on the ring. */
export function showPath(result) {
  if (!result.shard) return update({ result, path: null });
  update({ result, path: { id: ++pathCount, result }, pool: result.pool, shard: result.shard, node: null });
}
