// Asking the gateway. The token stays in this tab, and is asked for when an answer wants one.

const KEY = "weida-gateway-token";
let asking = null;
let askForToken = async () => null;

/** Who asks a person for the token; gets the reason, gives the token or null. */
export function onTokenWanted(ask) {
  askForToken = ask;
}

export const hasToken = () => sessionStorage.getItem(KEY) !== null;

export function forgetToken() {
  sessionStorage.removeItem(KEY);
}

function headers(more = {}) {
  const token = sessionStorage.getItem(KEY);
  return token ? { ...more, authorization: `Bearer ${token}` } : more;
}

/** What the gateway did not do, in its own words. */
export class Problem extends Error {
  constructor(status, body) {
    super(body?.detail ?? body?.title ?? `The gateway returned HTTP ${status}.`);
    this.status = status;
  }
}

/** One question at a time, however many answers want a token. */
async function token(reason) {
  asking ??= askForToken(reason).finally(() => (asking = null));
  const given = await asking;
  if (given) sessionStorage.setItem(KEY, given);
  return given;
}

export async function ask(path, method = "GET", signal = undefined) {
  for (;;) {
    const sent = sessionStorage.getItem(KEY);
    // With the page's `no-referrer` policy, some browsers send `Origin: null`, which the gateway treats as another site.
    const response = await fetch(path, { method, headers: headers(), signal, cache: "no-store", referrerPolicy: "same-origin" });
    if (response.status === 401) {
      // Another answer may have brought the token meanwhile.
      if (sent !== sessionStorage.getItem(KEY)) continue;
      forgetToken();
      if (await token(sent ? "The gateway rejected that token." : "This gateway requires an admin token.")) continue;
    }
    if (response.ok) return response.json();
    throw new Problem(response.status, await response.json().catch(() => null));
  }
}

const pause = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));

/** Hears events for ever; after a cut it goes on where it was. `EventSource` could not send the token. */
export async function listen(hear, onLine) {
  let last = null;
  let wait = 500;
  for (;;) {
    try {
      const response = await fetch("/api/v1/events", { headers: headers(last ? { "last-event-id": last } : {}), cache: "no-store" });
      if (!response.ok) throw new Problem(response.status, null);
      onLine(true);
      wait = 500;
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      let rest = "";
      for (;;) {
        const { done, value } = await reader.read();
        if (done) break;
        const parts = (rest + value).split("\n\n");
        rest = parts.pop();
        for (const part of parts) {
          const fields = Object.fromEntries(part.split("\n").map((line) => {
            const colon = line.indexOf(":");
            return [line.slice(0, colon), line.slice(colon + 1).trimStart()];
          }));
          if (fields.id) last = fields.id;
          if (fields.data) hear(fields.event, JSON.parse(fields.data));
        }
      }
    } catch {
      onLine(false);
    }
    await pause(wait);
    wait = Math.min(wait * 2, 5000);
  }
}
