// The demo's console, which sends a put, get or delete and shows the reply.

import { post } from '../api.js';
import { app, hasControls, showPath, update } from '../app.js';
import { byId, h, patch } from '../dom.js';
import { plural } from '../format.js';
import { command, empty } from '../widgets.js';
import { outcome, steps, values } from './result.js';

const KINDS = {
  siblings: 'keeps siblings',
  lww: 'last write wins',
  set: 'a set',
  counter: 'a counter',
};

const form = byId('request');
const fields = form.elements;
/** The last request, and its result once that has arrived. */
let last = null;

const currentKeyspace = () => app.state.demo.keyspaces.find(({ name }) => name === fields.keyspace.value);

/** Returns the context of the last read, if it concerns the key in the form. A write with it replaces those values. */
function context() {
  const { request, result } = last ?? {};
  const isSameKey = request?.keyspace === fields.keyspace.value && request.key === fields.key.value;
  return isSameKey && request.op === 'get' && currentKeyspace()?.resolve === 'siblings' ? result?.context : null;
}

export function startConsole() {
  form.onsubmit = (event) => {
    event.preventDefault();
    send(event.submitter.value);
  };
  form.oninput = () => renderConsole(app.state);
  fields.keyspace.onchange = () => {
    const pool = app.state.pools.find((each) => each.keyspaces.some(({ name }) => name === fields.keyspace.value));
    if (pool && pool.id !== app.pool) update({ pool: pool.id, shard: null, path: null });
  };
  // Enter would press the first button, and a user who has only typed a key does not expect a write.
  fields.key.onkeydown = (event) => {
    if (event.key !== 'Enter' || event.isComposing) return;
    event.preventDefault();
    form.requestSubmit(form.querySelector('button[value=get]'));
  };
}

async function send(op) {
  const request = { op, keyspace: fields.keyspace.value, key: fields.key.value };
  // A delete removes one element of a set, or the whole set if the value is empty.
  const isElement = op === 'delete' && currentKeyspace()?.resolve === 'set' && fields.value.value !== '';
  if (op === 'put' || isElement) request.value = fields.value.value;
  if (currentKeyspace()?.mode === 'eventual') {
    const quorum = op === 'get' ? 'r' : 'w';
    request[quorum] = Number(fields[quorum].value) || null;
    request.via = fields.via.value || null;
    if (op !== 'get' && fields.replace.checked) request.context = context() ?? null;
  } else if (op === 'get') {
    request.level = fields.level.value;
  }
  const call = { request, result: null };
  last = call;
  update({ result: null, path: null });
  call.result = await post('request', request);
  if (last === call) showPath(call.result);
}

export function renderConsole(state) {
  if (!hasControls()) return;
  const option = (value, text) => h('option', { key: value, value }, text);
  patch(fields.keyspace, state.demo.keyspaces.map(({ name, mode, resolve }) =>
    option(name, `${name}: ${mode}${resolve ? `, ${KINDS[resolve] ?? resolve}` : ''}`)));
  const keyspace = currentKeyspace();
  const pool = state.pools.find((each) => each.keyspaces.some(({ name }) => name === keyspace?.name));
  const quorums = Array.from({ length: pool?.replicas ?? 3 }, (_, i) => option(i + 1, plural(i + 1, 'node')));
  patch(fields.r, option('', 'default'), quorums);
  patch(fields.w, option('', 'default'), quorums);
  patch(fields.via, option('', 'any'), state.nodes.map((node) => option(node.id, node.id)));
  for (const label of form.querySelectorAll('[data-mode]')) {
    label.toggleAttribute('hidden', label.dataset.mode !== (keyspace?.mode ?? 'strong'));
  }
  byId('replace').toggleAttribute('hidden', !context());
  patch(byId('result'), describe());
}

function describe() {
  const { result } = app;
  if (!result && last) return empty('Waiting for the reply.');
  if (!result) return empty('Put a key. The ring then shows each step that the request took through the cluster.');
  return h('div', result !== last?.result && h('p.hint', 'A request of the scenario:'),
    outcome(result), values(result), steps(result), command(result.command));
}
