// A card for each node, with the demo's buttons.

import { app, hasControls, selectNode } from '../app.js';
import { byId, h, patch } from '../dom.js';
import { bytes, count, plural, rate } from '../format.js';
import { hasProblem, load } from '../model.js';
import { actionButton, button, chip, status } from '../widgets.js';
import { renderRacks } from './racks.js';

export function renderNodes(state) {
  const listed = renderRacks(state);
  // A large cluster needs scrolling, so its problems come first.
  const nodes = state.isLarge ? listed.toSorted((a, b) => hasProblem(b) - hasProblem(a)) : listed;
  const joining = state.demo?.nodes.filter((process) => !process.id && process.process !== 'stopped') ?? [];
  patch(byId('nodes-note'), hasControls() ? 'Each node is a real process.'
    : `${plural(nodes.length, 'node')}${state.isLarge ? ', those with problems first' : ''}`);
  patch(byId('cluster-actions'), hasControls() && [
    actionButton('Add a node', { action: 'add' }, { title: 'Start a node and let it join the cluster' }),
    actionButton('Heal everything', { action: 'heal' }, { title: 'Restore all links and all nodes' }),
  ]);
  patch(byId('nodes'),
    nodes.map((node) => card(node, state.isLarge && !hasControls())),
    joining.map(({ name }) => h('li.card', { key: `new ${name}` },
      h('header', h('span.name', name), status('idle', 'joining')))));
}

function card(node, isCompact) {
  const { word, tone, isOut } = node.status;
  const select = () => {
    selectNode(node.id);
    byId('ring').scrollIntoView({ block: 'nearest' });
  };
  const figures = [
    `${plural(node.replicas, 'replica')}, leads ${count(node.leaders)}`,
    `${rate(load(node))}/s`,
    !isCompact && bytes(node.bytes),
    !isCompact && node.hints > 0 && plural(node.hints, 'hint'),
  ];
  const reason = (node.error ?? 'no answer').replace(`${node.address}: `, '');
  const name = [node.name, node.rack, node.address].filter(Boolean).join(' · ');
  const style = isCompact && tone === 'good' && node.error ? 'warn' : tone;
  return h('li.card', { key: node.id, class: style, 'data-node': node.id },
    h('header',
      button(chip(node.id, isOut ? 'is-out' : ''), select,
        { class: 'bare', title: `Show ${node.id} on the ring`, 'aria-pressed': app.node === node.id }),
      h('span.name', { title: name }, isCompact ? node.name ?? node.address : name), status(tone, word)),
    h('p', { title: node.error }, node.is_up && !node.error ? figures.filter(Boolean).join(' · ') : reason),
    hasControls() && node.process && h('div.actions', actions(node)));
}

/** Returns a node's buttons. An action and its reverse share one button, which therefore keeps the focus. */
function actions({ id, state, process: { process, is_isolated: isIsolated } }) {
  const isStopped = process === 'stopped';
  const one = (label, title, props) =>
    actionButton(label, { action: label.toLowerCase(), node: id }, { title, 'aria-label': `${label} ${id}`, ...props });
  return [
    isStopped ? one('Restart', 'Start the process again with its data', { class: 'primary' })
      : one('Kill', 'End the process at once, as a crash would', { class: 'danger' }),
    process === 'paused' ? one('Resume', 'Let the process continue', { class: 'primary' })
      : one('Pause', 'Freeze the process', { isDisabled: isStopped }),
    isIsolated ? one('Rejoin', 'Restore its links to the other nodes', { class: 'primary' })
      : one('Isolate', 'Cut its links to all other nodes'),
    one('Drain', 'Move all its replicas to other nodes', { isDisabled: state !== 'active' }),
  ];
}
