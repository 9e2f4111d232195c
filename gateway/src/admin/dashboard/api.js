// Client for the admin API. The token is stored per browser tab, and is requested from the user
// after a 401 response.

const TOKEN_KEY = "weida-gateway-token";
let pendingPrompt = null;
let promptForToken = async () => null;

/** Sets the function that prompts for a token. It gets a reason and returns a token or null. */
export function onTokenRequired(prompt) {
  promptForToken = prompt;
}

export const hasToken = () => sessionStorage.getItem(TOKEN_KEY) !== null;

export function forgetToken() {
  sessionStorage.removeItem(TOKEN_KEY);
}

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

/** Prompts for the token. Concurrent requests share one prompt. */
async function requestToken(reason) {
  pendingPrompt ??= promptForToken(reason).finally(() => (pendingPrompt = null));
  const entered = await pendingPrompt;
  if (entered) sessionStorage.setItem(TOKEN_KEY, entered);
  return entered;
}

/** Sends a request and returns its response. Throws an `ApiError` for an error status. */
export async function openStream(path, { headers: extra, ...options } = {}) {
  for (;;) {
    const sent = sessionStorage.getItem(TOKEN_KEY);
    // With the page's `no-referrer` policy, some browsers send `Origin: null`, which the gateway
    // rejects as cross-site.
    const response = await fetch(path, {
      ...options,
      headers: headers(extra),
      cache: "no-store",
      referrerPolicy: "same-origin",
    });
    if (response.status === 401) {
      // Another request may have obtained a token in the meantime.
      if (sent !== sessionStorage.getItem(TOKEN_KEY)) continue;
      forgetToken();
      if (
        await requestToken(
          sent ? "The gateway rejected that token." : "This gateway requires an admin token.",
        )
      )
        continue;
    }
    if (response.ok) return response;
    throw new ApiError(response.status, await response.json().catch(() => null));
  }
}

/** Sends a request with an optional JSON body, and returns the JSON body of the response. */
export async function request(path, method = "GET", body = undefined) {
  const content = body && {
    body: JSON.stringify(body),
    headers: { "content-type": "application/json" },
  };
  return (await openStream(path, { method, ...content })).json();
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
    try {
      const response = await fetch("/api/v1/events", {
        headers: headers(lastEventId ? { "last-event-id": lastEventId } : {}),
        cache: "no-store",
      });
      if (!response.ok) throw new ApiError(response.status, null);
      onConnectionChange(true);
      delay = 500;
      for await (const part of readLines(response, "\n\n")) {
        const fields = Object.fromEntries(
          part.split("\n").map((line) => {
            const colon = line.indexOf(":");
            return [line.slice(0, colon), line.slice(colon + 1).trimStart()];
          }),
        );
        if (fields.id) lastEventId = fields.id;
        if (fields.data) onEvent(fields.event, JSON.parse(fields.data));
      }
    } catch {
      onConnectionChange(false);
    }
    await sleep(delay);
    delay = Math.min(delay * 2, 5000);
  }
}
