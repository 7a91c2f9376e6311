// Requests to the console, and the current view, which the address holds after "#/".

const POLL_MS = 2000;
const TIMEOUT_MS = 30000;

// Fetch a route. A failure becomes an Error whose message can be shown.
export async function request(path, query = {}) {
  const response = await fetch(`${path}?${new URLSearchParams(query)}`, { signal: AbortSignal.timeout(TIMEOUT_MS) }).catch(() => {
    throw new Error("The console does not respond.");
  });
  if (response.status === 401) {
    throw new Error("The console's token has changed: reload this page.");
  }
  if (!response.ok) {
    throw new Error((await response.json().catch(() => ({}))).error ?? `The console replied with status ${response.status}.`);
  }
  return response;
}

// Return a route's JSON, or an object with only an `error`.
export const getJson = (path, query) => request(path, query).then((response) => response.json())
  .catch((error) => ({ error: error.message }));

const VIEWS = ["overview", "streams", "records", "tables", "groups", "queues"];

export function route() {
  const [view, query] = location.hash.slice(2).split(/\?(.*)/s);
  return { view: VIEWS.includes(view) ? view : VIEWS[0], query: Object.fromEntries(new URLSearchParams(query)) };
}

export function href(view, query = {}) {
  const text = String(new URLSearchParams(Object.entries(query).filter(([, value]) => value)));
  return `#/${view}${text ? `?${text}` : ""}`;
}

// Call `update` regularly, but only while `isNeeded(route())`, so that hidden views cause no load.
export function poll(isNeeded, update) {
  let isRunning = false;
  async function tick() {
    if (!isRunning && !document.hidden && isNeeded(route())) {
      isRunning = true;
      await update().finally(() => { isRunning = false; });
    }
  }
  setInterval(tick, POLL_MS);
  addEventListener("hashchange", tick);
  tick();
}
