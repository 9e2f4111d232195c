// Client for the admin API. The token is stored per browser tab. It comes from the link that the
// gateway prints at a terminal, or from the user.

const TOKEN_KEY = "weida-gateway-token";
/** How long a read may take, and how long the event stream may be silent. */
const TIMEOUT_MS = 30_000;

let signOut = () => {};
let lastContact = performance.now();

/** Sets the function that is called with a reason when the gateway wants a token, or another one. */
export function onTokenRequired(handler) {
  signOut = handler;
}

export const hasToken = () => sessionStorage.getItem(TOKEN_KEY) !== null;

export function forgetToken() {
  sessionStorage.removeItem(TOKEN_KEY);
}

/** Stores a pasted token, without the spaces and curly quotes around it. Returns whether it can be one. */
export function setToken(pasted) {
  const token = pasted.replace(/^[\s‘-‟«»]+|[\s‘-‟«»]+$/g, "");
  // `fetch` throws for a header with other characters.
  const isValid = /^[ -~]+$/.test(token);
  if (isValid) sessionStorage.setItem(TOKEN_KEY, token);
  return isValid;
}

/** Stores the token of a link that ends with `#token=…`, and removes it from the address. */
export function takeTokenFromLink() {
  if (!location.hash.startsWith("#token=")) return false;
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  history.replaceState(null, "", location.pathname);
  return setToken(token);
}

/** Returns the milliseconds since the gateway last sent anything. */
export const silence = () => performance.now() - lastContact;

function headers(extra = {}) {
  const token = sessionStorage.getItem(TOKEN_KEY);
  return token ? { ...extra, authorization: `Bearer ${token}` } : extra;
}

/** An error response of the admin API. */
export class ApiError extends Error {
  constructor(status, body) {
    super(body?.detail ?? body?.title ?? `The gateway returned HTTP ${status}.`);
    this.status = status;
  }
}

/** Sends a request and returns its response. Throws an `ApiError` for an error status. */
export async function openStream(path, { headers: extra, ...options } = {}) {
  // With the page's `no-referrer` policy, some browsers send `Origin: null`, which the gateway
  // rejects as cross-site.
  const response = await fetch(path, {
    ...options,
    headers: headers(extra),
    cache: "no-store",
    referrerPolicy: "same-origin",
  });
  lastContact = performance.now();
  if (response.ok) return response;
  const body = await response.json().catch(() => null);
  if (["unauthorized", "rate_limited"].includes(body?.code)) {
    const reason = hasToken() ? "The gateway rejected that token." : "This gateway requires an admin token.";
    forgetToken();
    signOut(reason);
  }
  throw new ApiError(response.status, body);
}

/** Sends a request with an optional JSON body, and returns the JSON body of the response. */
export async function request(path, method = "GET", body = undefined) {
  const content = body && {
    body: JSON.stringify(body),
    headers: { "content-type": "application/json" },
  };
  // An action can take longer, and must not appear to have failed.
  const signal = method === "GET" ? AbortSignal.timeout(TIMEOUT_MS) : null;
  return (await openStream(path, { method, signal, ...content })).json();
}

/** Yields the parts of a streamed response that end with `separator`. */
export async function* readLines(response, separator = "\n") {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let buffered = "";
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    const parts = (buffered + value).split(separator);
    buffered = parts.pop();
    yield* parts;
  }
}

const sleep = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));

/**
 * Reads the event stream forever, and resumes it after a disconnect.
 * `EventSource` is not used because it cannot send the token.
 */
export async function streamEvents(onEvent, onConnectionChange) {
  let lastEventId = null;
  let delay = 500;
  for (;;) {
    // A connection that the network has dropped stays open, but the gateway is never silent for long.
    const connection = new AbortController();
    const watchdog = () => setTimeout(() => connection.abort(), TIMEOUT_MS);
    let timer = watchdog();
    try {
      const response = await openStream("/api/v1/events", {
        headers: lastEventId ? { "last-event-id": lastEventId } : {},
        signal: connection.signal,
      });
      onConnectionChange(true);
      delay = 500;
      for await (const part of readLines(response, "\n\n")) {
        lastContact = performance.now();
        clearTimeout(timer);
        timer = watchdog();
        const fields = Object.fromEntries(
          part.split("\n").map((line) => {
            const colon = line.indexOf(":");
            return [line.slice(0, colon), line.slice(colon + 1).trimStart()];
          }),
        );
        if (fields.id) lastEventId = fields.id;
        if (fields.data) onEvent(fields.event, JSON.parse(fields.data));
      }
    } catch (error) {
      // Signing in loads the page again.
      if ([401, 429].includes(error.status)) return;
      onConnectionChange(false);
    } finally {
      clearTimeout(timer);
    }
    await sleep(delay);
    delay = Math.min(delay * 2, 5000);
  }
}
