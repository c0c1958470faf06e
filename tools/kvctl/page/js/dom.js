// Describes elements as plain objects, and updates the document in place to match them.
//
// An element that stays keeps its focus, selection and scroll position. Strings become text nodes or attribute values
// and are never parsed as HTML, so keys, values and names from the cluster cannot inject markup.

const SVG = 'http://www.w3.org/2000/svg';
/** The identity and the properties with which each DOM node was last rendered. */
const rendered = new WeakMap();

export const byId = (id) => document.getElementById(id);

/**
 * Describes an element: `h('p.note', {title: 'Hello'}, 'text', [more, children])`. The properties are optional.
 *
 * `key` identifies the element among its siblings, `on..` sets a handler, and `--name` sets a CSS variable. Any other
 * property is an attribute, which null omits. Children that are null or false are omitted.
 */
export function h(selector, ...rest) {
  const [tag, ...classes] = selector.split('.');
  const hasProps = rest[0]?.constructor === Object && !rest[0].tag;
  const { key, ...props } = hasProps ? rest.shift() : {};
  props.class = [...classes, props.class].filter(Boolean).join(' ') || null;
  return { tag, key, props, children: rest };
}

/** Makes the children of `parent` match the descriptions. */
export function patch(parent, ...children) {
  const wanted = new Map();
  children.flat(Infinity).forEach((child, index) => {
    if (child == null || child === false) return;
    const id = `${child.tag} ${child.key == null ? index : `key ${child.key}`}`;
    wanted.set(wanted.has(id) ? `${id} ${index}` : id, child);
  });
  // Obsolete nodes go first. Otherwise the remaining nodes would have to move, and a moved node loses the focus.
  const kept = new Map();
  for (const node of [...parent.childNodes]) {
    const id = rendered.get(node)?.id;
    if (wanted.has(id)) kept.set(id, node);
    else node.remove();
  }
  let next = parent.firstChild;
  for (const [id, child] of wanted) {
    const node = kept.get(id) ?? create(parent, child.tag);
    if (child.tag) {
      setProps(node, rendered.get(node)?.props ?? {}, child.props);
      patch(node, child.children);
    } else if (node.data !== String(child)) {
      setText(node, String(child));
    }
    rendered.set(node, { id, props: child.props });
    if (node === next) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function create(parent, tag) {
  if (!tag) return document.createTextNode('');
  return tag === 'svg' || parent.namespaceURI === SVG
    ? document.createElementNS(SVG, tag)
    : document.createElement(tag);
}

function setProps(element, before, after) {
  for (const name of Object.keys({ ...before, ...after })) {
    const value = after[name] ?? null;
    if (value === (before[name] ?? null)) continue;
    if (name.startsWith('on')) element[name] = value;
    else if (name.startsWith('--')) element.style.setProperty(name, value);
    else if (value === null) element.removeAttribute(name);
    else element.setAttribute(name, value);
  }
}

/** Changes a text node. The browser collapses a selection that ends in the node, so this function restores it. */
function setText(node, text) {
  if (!selected?.includes(node)) {
    node.data = text;
    return;
  }
  const selection = getSelection();
  const { anchorNode, anchorOffset, focusNode, focusOffset } = selection;
  node.data = text;
  if (!anchorNode) return;
  const clamp = (end, offset) => (end === node ? Math.min(offset, text.length) : offset);
  selection.setBaseAndExtent(anchorNode, clamp(anchorNode, anchorOffset), focusNode, clamp(focusNode, focusOffset));
}

/** The nodes in which the selection starts and ends. They are cached because reading the selection forces a layout. */
let selected = null;
document.addEventListener('selectionchange', () => {
  const { isCollapsed, anchorNode, focusNode } = getSelection();
  selected = isCollapsed ? null : [anchorNode, focusNode];
});
