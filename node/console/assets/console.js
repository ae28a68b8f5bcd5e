// Keeps a page current, and provides the buttons that need a script. The node renders all content.
//
// A page is polled instead of being streamed, so that each update is authorized again and no connection stays open.

import { Idiomorph } from "./vendor/idiomorph.js";

const POLL_MILLIS = 2000;
const TIMEOUT_MILLIS = 15000;
const LIVE_ROWS_MAX = 200;

const root = document.documentElement;
let isPaused = false;

/**
 * @param {string} url
 * @returns {Promise<{page: Document, isOk: boolean}>}
 */
async function load(url) {
  const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MILLIS) });
  if (response.redirected) {
    // The session has ended.
    location.reload();
  }
  if (!response.headers.get("content-type")?.startsWith("text/html")) {
    throw new Error(`status ${response.status}`);
  }
  return { page: new DOMParser().parseFromString(await response.text(), "text/html"), isOk: response.ok };
}

/**
 * Replaces the content of an element with that of its namesake in `page`, and keeps the focus and any input.
 * @param {Document} page
 * @param {string} id
 * @returns {void}
 */
function merge(page, id) {
  const [current, next] = [document.getElementById(id), page.getElementById(id)];
  if (current && next) {
    /** @type {(old: Node, fresh: Node) => boolean} */
    const beforeNodeMorphed = (old, fresh) => !(isKept(old) && isKept(fresh));
    Idiomorph.morph(current, [...next.childNodes], { morphStyle: "innerHTML", callbacks: { beforeNodeMorphed } });
  }
}

/**
 * @param {Node} node
 * @returns {boolean}
 */
function isKept(node) {
  return node instanceof HTMLElement && node.hasAttribute("data-keep");
}

/** @returns {Promise<void>} */
async function refreshPage() {
  const { page } = await load(location.href);
  if (!isHeld()) {
    merge(page, "main");
    merge(page, "status");
    document.title = page.title;
  }
}

/**
 * Adds the changes that have arrived since the last poll to the top of the list.
 * @param {HTMLElement} list
 * @returns {Promise<void>}
 */
async function refreshChanges(list) {
  const { page, isOk } = await load(list.dataset.newer ?? "");
  const [rows, update] = [list.querySelector("ol"), page.querySelector("div")];
  if (!isOk || !rows || !update) {
    throw new Error(page.querySelector(".statement")?.textContent ?? "unexpected response");
  }
  if (isHeld()) {
    return;
  }
  list.dataset.newer = update.dataset.newer;
  rows.prepend(...update.querySelectorAll("ol > li"));
  if (rows.childElementCount > 0) {
    list.querySelector(".empty")?.remove();
  }
  while (rows.childElementCount > LIVE_ROWS_MAX) {
    rows.lastElementChild?.remove();
  }
}

/**
 * Nothing moves while the visitor selects text or inspects a change.
 * @returns {boolean}
 */
function isHeld() {
  const isInspecting = document.querySelector("[data-newer] :is(details[open], :focus-visible)") !== null;
  const isStopped = isPaused || isInspecting || getSelection()?.isCollapsed === false;
  root.classList.toggle("held", isStopped);
  return isStopped;
}

/**
 * @param {string} text
 * @returns {void}
 */
function showProblem(text) {
  const banner = document.getElementById("offline");
  root.classList.toggle("offline", text !== "");
  if (banner && banner.textContent !== text) {
    banner.textContent = text;
  }
}

/** @returns {Promise<void>} */
async function poll() {
  const list = document.querySelector("[data-newer]");
  let updatedAt = new Date();
  while (list || document.querySelector("main[data-live]")) {
    await new Promise((resolve) => setTimeout(resolve, POLL_MILLIS));
    if (document.hidden || isHeld()) {
      continue;
    }
    try {
      await (list instanceof HTMLElement ? refreshChanges(list) : refreshPage());
      updatedAt = new Date();
      showProblem("");
    } catch (error) {
      const time = updatedAt.toISOString().slice(11, 19);
      const reason = error instanceof Error && error.name === "Error" ? error.message : "This node does not respond.";
      showProblem(`This page is from ${time} UTC and cannot be updated. ${reason} Every node serves the console.`);
    }
  }
}

/**
 * @param {HTMLElement} block
 * @returns {Promise<void>}
 */
async function loadDeferred(block) {
  try {
    const { page } = await load(block.dataset.load ?? "");
    block.replaceChildren(...page.body.childNodes);
  } catch (error) {
    // The block still has its link to the same content.
    console.warn("cannot load a part of the page", error);
  }
}

/** @returns {void} */
function switchTheme() {
  const isDark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  root.dataset.theme = isDark ? "light" : "dark";
  document.cookie = `pgcapture_theme=${root.dataset.theme}; path=/; max-age=31536000; samesite=lax`;
}

/**
 * @param {Element} button
 * @returns {Promise<void>}
 */
async function copy(button) {
  const text = button.previousElementSibling?.textContent ?? "";
  try {
    await navigator.clipboard.writeText(text);
    button.textContent = "Copied";
  } catch {
    button.textContent = "Cannot copy";
  }
}

document.addEventListener("click", (event) => {
  const button = event.target instanceof Element ? event.target.closest("button") : null;
  if (button?.id === "theme") {
    switchTheme();
  } else if (button?.id === "pause") {
    isPaused = !isPaused;
    button.textContent = isPaused ? "Resume updates" : "Pause updates";
    isHeld();
  } else if (button?.hasAttribute("data-copy")) {
    void copy(button);
  }
});

// The confirmation of an action stays until the visitor leaves or reloads the page.
const address = new URL(location.href);
if (address.searchParams.has("done")) {
  address.searchParams.delete("done");
  history.replaceState(null, "", address);
}

for (const block of document.querySelectorAll("[data-load]")) {
  if (block instanceof HTMLElement) {
    void loadDeferred(block);
  }
}
void poll();
