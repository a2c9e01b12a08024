// Shows a key group by group for reading aloud, and clears it from the page. Without this script,
// the whole key is shown and the page navigates away automatically.
"use strict";

const MINUTE = 60_000;
const logout = new BroadcastChannel("logout");
const get = (id) => document.getElementById(id);

function readAloud(list) {
  const groups = [...list.children];
  const key = groups.map((group) => group.textContent).join("");
  let now = 0;
  const show = (next) => {
    now = Math.min(Math.max(next, 0), groups.length - 1);
    groups.forEach((group, place) => {
      group.className = place === now ? "now" : place < now ? "done" : "";
    });
    get("place").textContent = `group ${now + 1} of ${groups.length}`;
  };
  document.querySelector(".aloud").hidden = false;
  get("before").onclick = () => show(now - 1);
  get("after").onclick = () => show(now + 1);
  groups.forEach((group, place) => { group.onclick = () => show(place); });
  get("copy").onclick = async () => {
    await navigator.clipboard.writeText(key);
    get("copy").textContent = "Copied";
  };
  document.addEventListener("keydown", (event) => {
    const steps = { ArrowRight: 1, ArrowDown: 1, ArrowLeft: -1, ArrowUp: -1 };
    if (event.key in steps) {
      show(now + steps[event.key]);
      event.preventDefault();
    }
  });
  show(0);
  list.focus();
}

function clearInTime() {
  let warning, end;
  const clear = () => {
    get("secret")?.remove();
    get("gone").hidden = false;
  };
  const begin = () => {
    clearTimeout(warning);
    clearTimeout(end);
    get("ending").hidden = true;
    warning = setTimeout(() => { get("ending").hidden = false; }, 4 * MINUTE);
    end = setTimeout(clear, 5 * MINUTE);
  };
  get("longer").onclick = begin;
  // Clear the key so that it is not visible after the browser's Back button, or after a logout in
  // another tab.
  addEventListener("pagehide", clear);
  logout.onmessage = clear;
  begin();
}

// Sends a failed request again as soon as a healthy server answers (see failover.rs).
async function failOver(retry) {
  // Stop after a few attempts in a row, in case servers pass the health check and still fail.
  const recent = JSON.parse(sessionStorage.getItem("retries") ?? "[]")
    .filter((time) => Date.now() - time < 10_000);
  if (recent.length >= 4) return;
  sessionStorage.setItem("retries", JSON.stringify([...recent, Date.now()]));
  const setWaiting = (waiting) => {
    get("retrying").hidden = !waiting;
    get("retry-by-hand").hidden = waiting;
  };
  setWaiting(true);
  const leave = { method: "POST", headers: { "Content-Type": "application/json" }, body: "{}" };
  const start = performance.now();
  for (let elapsed = 0; elapsed < 6000; elapsed = performance.now() - start) {
    // Only the first attempts close a port. Without a majority, reports need the port open.
    const [path, options] = elapsed < 2000 ? ["/failover", leave] : ["/healthz", {}];
    const answer = await fetch(path, { ...options, signal: AbortSignal.timeout(5000) })
      .then((response) => response.json())
      .catch(() => ({ can_disclose: false }));
    if (answer.can_disclose) {
      if (retry instanceof HTMLFormElement) retry.submit();
      else location.replace(retry.href);
      // A download leaves this page in place, so its button has to come back.
      await new Promise((resolve) => setTimeout(resolve, 5000));
      break;
    }
    await new Promise((resolve) => setTimeout(resolve, elapsed < 2000 ? 100 : 300));
  }
  setWaiting(false);
}

if (get("retry")) failOver(get("retry"));
const groups = get("groups");
if (groups) readAloud(groups);
if (get("secret")) clearInTime();
get("go-on")?.requestSubmit();
document.querySelector("[action='/logout']")?.addEventListener("submit", () => logout.postMessage(""));
// A page restored from the back/forward cache would request the same key again.
addEventListener("pageshow", (event) => {
  if (event.persisted && !get("gone")) location.reload();
});
