// Talks to the kvctl process that serves the page.

import { app, update } from './app.js';
import { extend } from './model.js';

const POLL_MS = 250;
/** The interval while the server is gone, or while the snapshot has more than `SHARDS_MANY` shards. */
const SLOW_POLL_MS = 750;
const SHARDS_MANY = 256;
/** The interval for a cluster of which the server sends an overview. A new selection ends it early. */
const OVERVIEW_POLL_MS = 2000;
const POLL_TIMEOUT_MS = 5000;
const POST_TIMEOUT_MS = 120_000;
const TOAST_MS = 8000;

/** Returns the address of the state. The content of an overview depends on the selection. */
function stateUrl() {
  if (!app.state?.overview) return 'api/state';
  const selected = ['pool', 'node', 'shard', 'filter'].filter((name) => (app[name] ?? '') !== '');
  return `api/state${selected.length > 0 ? '?' : ''}${new URLSearchParams(selected.map((name) => [name, app[name]]))}`;
}

/** Waits until the next request is due. `url` is that of the last one. */
async function pause(url) {
  const isSlow = app.isServerGone || app.state?.shards.length > SHARDS_MANY;
  const pauseMs = app.state?.overview ? OVERVIEW_POLL_MS : isSlow ? SLOW_POLL_MS : POLL_MS;
  for (let waitedMs = 0; waitedMs < pauseMs && url === stateUrl(); waitedMs += POLL_MS) {
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}

/** Fetches the cluster's state for as long as the page is open, and calls `onChange` after each attempt. */
export async function poll(onChange) {
  for (let failures = 0; ; ) {
    const url = stateUrl();
    try {
      const headers = { 'X-Ringkv-Token': app.token };
      const response = await fetch(url, { headers, cache: 'no-cache', signal: AbortSignal.timeout(POLL_TIMEOUT_MS) });
      app.isRefused = response.status === 403;
      if (!response.ok && !app.isRefused) throw new Error(`status ${response.status}`);
      const state = app.isRefused ? null : extend(await response.json(), app.state);
      Object.assign(app, { state, receivedMs: Date.now() });
      failures = 0;
    } catch {
      failures += 1;
    }
    // One failure proves nothing: the server may have closed an idle connection.
    app.isServerGone = failures > 1;
    onChange();
    await pause(url);
    while (document.hidden) {
      await new Promise((resolve) => document.addEventListener('visibilitychange', resolve, { once: true }));
    }
  }
}

/** Calls one of the demo's controls. Never throws: a failure is `{ok: false, message}`. */
export async function post(control, body) {
  try {
    const response = await fetch(`api/${control}`, {
      method: 'POST',
      headers: { 'Content-Type': 'application/json', 'X-Ringkv-Token': app.token },
      body: JSON.stringify(body),
      signal: AbortSignal.timeout(POST_TIMEOUT_MS),
    });
    const reply = await response.json().catch(() => null);
    if (response.ok && reply) return reply;
    return { ok: false, message: reply?.error ?? `kvctl answered with the HTTP status ${response.status}.` };
  } catch {
    return { ok: false, message: 'kvctl did not answer, so the outcome is unknown. Check that the demo still runs.' };
  }
}

let toastTimer;

/** Shows the outcome of an action for a few seconds, or for as long as the user points at it or has it focused. */
export function showToast(toast) {
  const hide = () => {
    if (document.getElementById('toast').matches(':hover, :focus-within')) toastTimer = setTimeout(hide, TOAST_MS);
    else update({ toast: null });
  };
  clearTimeout(toastTimer);
  toastTimer = setTimeout(hide, TOAST_MS);
  update({ toast });
}

/** The actions that await their reply, as JSON. */
const pending = new Set();

export const isPending = (action) => pending.has(JSON.stringify(action));

/** Runs an action of the demo, such as `{action: 'kill', node: 'n1'}`. */
export async function act(action) {
  pending.add(JSON.stringify(action));
  // The path of an earlier request would hide the effect of the action.
  update({ path: null });
  const reply = await post('action', action);
  pending.delete(JSON.stringify(action));
  showToast(reply);
}
