// Builds and updates elements. A string always becomes a text node, so keys and labels are never markup.

const SVG = "http://www.w3.org/2000/svg";
/** The names that are set as properties of an element, and not as attributes. */
const PROPERTIES = ["onclick", "onsubmit", "model"];

function build(element, props, children) {
  for (const [name, value] of Object.entries(props ?? {})) {
    if (value == null || value === false) continue;
    if (PROPERTIES.includes(name)) element[name] = value;
    else if (name === "style") element.style.cssText = value;
    else element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat(Infinity).filter((child) => child != null && child !== false));
  return element;
}

/** An HTML element. `tag` may name classes, as in `div.card.wide`. */
export function h(tag, props, ...children) {
  const [name, ...classes] = tag.split(".").filter(Boolean);
  const element = document.createElement(name);
  if (classes.length) element.className = classes.join(" ");
  return build(element, props, children);
}

/** An SVG element. */
export function svg(tag, props, ...children) {
  return build(document.createElementNS(SVG, tag), props, children);
}

/**
 * Updates `parent`'s children in place, so that focus, selection and scrolling survive a refresh.
 * An element with `data-key` stays with its key when its siblings come, go or change their order.
 */
export function update(parent, ...children) {
  const focused = parent.contains(document.activeElement) ? document.activeElement : null;
  patchChildren(parent, build(document.createDocumentFragment(), null, children));
  if (focused && !focused.isConnected) {
    // The focused row has left the list. Another list may have a link to the same place.
    const twin = [...parent.querySelectorAll("a")].find((link) => link.href === focused.href);
    (twin ?? parent).focus({ preventScroll: true });
  }
}

function patchChildren(parent, wanted) {
  const keyOf = (node) => node.dataset?.key;
  const unused = Map.groupBy(parent.childNodes, keyOf);
  const nodes = [...wanted.childNodes].map((fresh) => {
    const present = unused.get(keyOf(fresh))?.shift();
    if (present?.nodeName !== fresh.nodeName) return fresh;
    patch(present, fresh);
    return present;
  });
  const kept = new Set(nodes);
  for (const node of [...parent.childNodes]) if (!kept.has(node)) node.remove();
  // A node that moves loses the focus, so the others move around the one that has it.
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next || node.contains(document.activeElement)) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function patch(node, wanted) {
  if (node.nodeType === Node.TEXT_NODE) {
    if (node.data !== wanted.data) node.data = wanted.data;
    return;
  }
  for (const name of node.getAttributeNames()) {
    // The user opens and closes <details>.
    if (!wanted.hasAttribute(name) && name !== "open") node.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (node.getAttribute(name) === value) continue;
    if (name === "style") node.style.cssText = value;
    else node.setAttribute(name, value);
  }
  for (const name of PROPERTIES) if (node[name] !== wanted[name]) node[name] = wanted[name];
  if (!(node instanceof Figure)) patchChildren(node, wanted);
}

/** An element that draws its `model` to fit its width, with a cursor that pointer and arrow keys move. */
export class Figure extends HTMLElement {
  #model;
  #resizes = new ResizeObserver(() => requestAnimationFrame(() => this.redraw()));
  cursor = null;

  constructor() {
    super();
    const move = (cursor) => {
      this.cursor = cursor;
      this.redraw();
    };
    const point = (event) => move(this.cursorOf(event));
    this.addEventListener("pointermove", point);
    this.addEventListener("pointerdown", point);
    this.addEventListener("pointerleave", (event) => event.pointerType === "mouse" && move(null));
    this.addEventListener("blur", () => move(null));
    this.addEventListener("keydown", (event) => {
      const step = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] }[event.key];
      if (event.key === "Escape") move(null);
      if (!step) return;
      event.preventDefault();
      move(this.cursorAfter(...step.map((by) => by * (event.shiftKey ? 10 : 1))));
    });
  }

  /** The cursor at a pointer event. */
  cursorOf(event) {
    const { left, top } = this.getBoundingClientRect();
    return this.cursorAt(event.clientX - left, event.clientY - top);
  }

  get model() {
    return this.#model;
  }

  set model(model) {
    this.#model = model;
    this.redraw();
  }

  connectedCallback() {
    this.#resizes.observe(this);
    this.redraw();
  }

  disconnectedCallback() {
    this.#resizes.disconnect();
  }

  redraw() {
    if (this.#model && this.clientWidth) this.draw(this.clientWidth, this.clientHeight);
  }

  /** A tooltip beside `x`, on the side that has more space. */
  tooltip(x, y, ...content) {
    const width = this.clientWidth;
    const side = x > width / 2 ? `right:${width - x + 12}px` : `left:${x + 12}px`;
    return h("div.tooltip", { style: `${side};top:${y}px`, role: "status" }, content);
  }
}

export const clamp = (value, low, high) => Math.max(low, Math.min(high, value));
