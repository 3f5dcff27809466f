// Creates elements without parsing HTML, so that whatever a visitor types stays text.

/**
 * @param {string} tag
 * @param {object} [properties]
 * @param {string | Node | (string | Node)[]} [content]
 * @returns {HTMLElement}
 */
export function element(tag, properties = {}, content = []) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...[content].flat());
  return made;
}

/**
 * @param {string} id The ID of an element in `index.html`.
 * @returns {HTMLElement}
 */
export function byId(id) {
  return /** @type {HTMLElement} */ (document.getElementById(id));
}

/**
 * Sets an element's text only if it differs, because a write clears the selection and is announced by screen readers.
 * @param {Element} target
 * @param {string} text
 */
export function setText(target, text) {
  if (target.textContent !== text) target.textContent = text;
}

/**
 * Sets an element's children only if they differ, so that a visitor can select and copy their text.
 * @param {Element} target
 * @param {Element[]} children
 */
export function setChildren(target, children) {
  const isSame =
    children.length === target.children.length && children.every((child, at) => child.isEqualNode(target.children[at]));
  if (!isSame) target.replaceChildren(...children);
}
