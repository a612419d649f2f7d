// Builds and updates elements. A string always becomes a text node, so keys and labels are never markup.

const SVG = "http://www.w3.org/2000/svg";
/** What is set as a property of an element, and not as an attribute. */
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

/** Gives `parent` the children in place, so that focus, selection and scrolling outlast a refresh. */
export function update(parent, ...children) {
  patchChildren(parent, build(document.createDocumentFragment(), null, children));
}

function patchChildren(parent, wanted) {
  const [present, fresh] = [[...parent.childNodes], [...wanted.childNodes]];
  fresh.forEach((node, at) => (at < present.length ? patch(present[at], node) : parent.append(node)));
  present.slice(fresh.length).forEach((node) => node.remove());
}

function patch(node, wanted) {
  if (node.nodeName !== wanted.nodeName) return node.replaceWith(wanted);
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
    const point = (event) => {
      const { left, top } = this.getBoundingClientRect();
      move(this.cursorAt(event.clientX - left, event.clientY - top));
    };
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
