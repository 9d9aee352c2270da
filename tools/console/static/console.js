// Keeps the parts of a page that are marked `data-live` up to date, without touching what has not
// changed: focus, selection and scrolling stay. Says so when the host no longer answers.
"use strict";

const EVERY_MS = 2500;
const UNSEEN_MS = 30000; // The title of a page that nobody looks at tells, too.
const DOUBT_MS = 1500; // Then a silence is told: with EVERY_MS well within 5 s.
const PATIENCE_MS = 10000;
const lost = document.getElementById("lost");
let answeredAt = new Date();
let timer = 0;
let newest = 0;
let known = ""; // What the server calls the page that is shown.

async function refresh() {
  clearTimeout(timer);
  const number = ++newest;
  const address = location.pathname + location.search;
  const doubt = setTimeout(tellSilence, DOUBT_MS);
  try {
    const reply = await fetch(address, {
      headers: { "X-Refresh": "1", "If-None-Match": known },
      redirect: "manual",
      signal: AbortSignal.timeout(PATIENCE_MS),
    });
    const text = await reply.text();
    if (number !== newest) return;
    if (reply.type === "opaqueredirect") {
      say("You are logged out. ", "Log in again");
    } else if (reply.status >= 500) {
      say(`${location.hostname} answers with error ${reply.status}. Trying again.`);
    } else {
      lost.hidden = true;
      answeredAt = new Date();
      if (reply.status !== 304) {
        show(new DOMParser().parseFromString(text, "text/html"));
        known = reply.headers.get("ETag") ?? "";
      }
    }
  } catch {
    if (number !== newest) return;
    tellSilence();
  } finally {
    clearTimeout(doubt);
  }
  timer = setTimeout(refresh, document.hidden ? UNSEEN_MS : EVERY_MS);
}

function tellSilence() {
  const time = answeredAt.toLocaleTimeString();
  say(`${location.hostname} does not answer. What you see is from ${time}. Trying again.`);
}

function say(text, link) {
  if (lost.textContent !== text + (link ?? "")) {
    lost.textContent = text;
    if (link) {
      const anchor = lost.appendChild(document.createElement("a"));
      anchor.href = "/login";
      anchor.textContent = link;
    }
  }
  lost.hidden = false;
}

function show(fresh) {
  if (document.title !== fresh.title) document.title = fresh.title;
  for (const part of document.querySelectorAll("[data-live]")) {
    const news = fresh.getElementById(part.id);
    if (news) follow(part, news);
  }
}

// Make a node like another one.
function follow(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeName === "DETAILS" && old.open) {
    if (!("refreshed" in old.dataset)) return; // Somebody is filling this form in.
    fresh.open = true;
  }
  if (old.nodeType !== Node.ELEMENT_NODE) {
    old.data = fresh.data;
    return;
  }
  if (old.form?.id === "several") // What was ticked and chosen before an error stays.
    for (const name of ["checked", "selected"]) fresh.toggleAttribute(name, old.hasAttribute(name));
  for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes)
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  const staying = new Set([...fresh.children].map((one) => one.id));
  const named = new Map([...old.children].filter((one) => one.id).map((one) => [one.id, one]));
  let at = old.firstChild;
  for (const child of [...fresh.childNodes]) {
    const known = child.id && named.get(child.id);
    if (known) {
      // Moving a node takes its focus away: rather remove what stands before it.
      while (at && at !== known && !(at.id && staying.has(at.id))) at = removed(at);
      if (known === at) at = at.nextSibling;
      else old.insertBefore(known, at);
      follow(known, child);
    } else if (at && !at.id && !child.id && at.nodeName === child.nodeName) {
      const here = at;
      at = at.nextSibling;
      follow(here, child);
    } else {
      old.insertBefore(document.importNode(child, true), at);
    }
  }
  while (at) at = removed(at);
}

// Remove a node, and return the next one.
function removed(node) {
  const next = node.nextSibling;
  node.remove();
  return next;
}

// A search shows what it finds while one types.
for (const form of document.querySelectorAll("form[data-search]")) {
  let pause = 0;
  form.addEventListener("input", () => {
    clearTimeout(pause);
    pause = setTimeout(() => {
      history.replaceState(null, "", "?" + new URLSearchParams(new FormData(form)));
      refresh();
    }, 150);
  });
}

// The box above a list ticks all of its rows.
document.addEventListener("change", ({ target }) => {
  if (!("tickAll" in target.dataset)) return;
  for (const box of target.closest("table").querySelectorAll("tbody [type=checkbox]")) box.checked = target.checked;
});

// Images are sent in pieces, each to its place: what gets lost on the way is sent again.
const PIECE_BYTES = 8 << 20;
const AGAIN_MS = 2000;
let sending = 0;

document.addEventListener("submit", async (event) => {
  const form = event.target;
  if (!("upload" in form.dataset)) return;
  event.preventDefault();
  const button = form.querySelector("button");
  const complaint = form.querySelector("[role=alert]");
  button.disabled = true;
  if (complaint) complaint.hidden = true;
  sending++;
  try {
    await sendImage(form);
    form.reset();
  } catch (error) {
    if (complaint) complaint.textContent = error.message;
    if (complaint) complaint.hidden = false;
    else alert(error.message);
  }
  sending--;
  button.disabled = false;
});

async function sendImage(form) {
  const fields = new FormData(form);
  const file = fields.get("file");
  let number = form.dataset.upload;
  let at = Number(form.dataset.at ?? 0);
  if (number && file.size !== Number(form.dataset.size)) throw Error("This is not the file whose import was interrupted.");
  if (!number) {
    fields.set("file", file.name);
    fields.set("size", file.size);
    const reply = await fetch("/uploads", { method: "POST", body: new URLSearchParams(fields) });
    const begun = await reply.json();
    if (begun.error) throw Error(begun.error);
    number = begun.upload;
    refresh();
  }
  do {
    try {
      const reply = await fetch(`/uploads/${number}?at=${at}`, {
        method: "PUT",
        headers: { "X-Token": fields.get("token") },
        body: file.slice(at, at + PIECE_BYTES),
      });
      const taken = await reply.json();
      if (taken.at == null) throw RangeError(taken.error);
      if (taken.error) await new Promise((go) => setTimeout(go, AGAIN_MS));
      at = taken.at;
    } catch (error) {
      if (error instanceof RangeError) throw error;
      await new Promise((go) => setTimeout(go, AGAIN_MS));
    }
  } while (at < file.size);
  refresh();
}
addEventListener("beforeunload", (event) => {
  if (sending) event.preventDefault();
});

// A second click would ask for the same change again.
document.addEventListener("submit", (event) => {
  if (event.target.method === "post")
    for (const button of event.target.querySelectorAll("button")) button.disabled = true;
});
// Who leaves the page ends its request: that is no silence of the host.
addEventListener("pagehide", () => newest++);
// Going back in the browser may show a page as it was left.
addEventListener("pageshow", (event) => {
  for (const button of document.querySelectorAll("button:disabled")) button.disabled = false;
  if (event.persisted) refresh();
});
document.addEventListener("visibilitychange", () => {
  if (!document.hidden) refresh();
});
timer = setTimeout(refresh, EVERY_MS);
