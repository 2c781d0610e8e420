// Polls the API. Each endpoint is a feed with its own interval, so a large site's long lists do not delay the status.

/** Time limit for a response. */
const TIMEOUT_MS = 20_000;
/** A view is stale if its response takes longer. */
const OVERDUE_MS = 8_000;
/** Bandwidth limit of a feed: large responses are polled less often. The backends of a large site are megabytes. */
const BYTES_PER_MS = 300;

/** Fetches a view. The error has the agent's own words, and `status` if the agent has responded. */
export async function get(path) {
  let response, text;
  try {
    response = await fetch(`v1/${path}`, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    text = await response.text();
  } catch (cause) {
    throw new Error("The agent does not respond.", { cause });
  }
  if (!response.ok) {
    const isJson = response.headers.get("content-type") === "application/json";
    throw Object.assign(new Error(isJson ? JSON.parse(text).error : text), { status: response.status });
  }
  return { data: JSON.parse(text), bytes: text.length, ageMs: Number(response.headers.get("redirector-age-ms")) };
}

class Feed {
  /** The last response, and the time at which the agent had that state. */
  data = null;
  trueAt = null;
  /** Why the last request failed. */
  error = null;
  isBusy = false;
  #askedAt = null;
  #dueAt = 0;

  constructor(path, intervalMs) {
    Object.assign(this, { path, intervalMs });
  }

  get isOverdue() {
    return this.#askedAt !== null && performance.now() - this.#askedAt > OVERDUE_MS;
  }

  /** Makes the next poll ask again. */
  hurry() {
    this.#dueAt = 0;
  }

  /** Asks the agent if that is due. Returns whether it did. */
  async poll() {
    if (this.#askedAt !== null || performance.now() < this.#dueAt) return false;
    this.#askedAt = performance.now();
    let pauseMs = this.intervalMs;
    try {
      const { data, bytes, ageMs } = await get(this.path);
      Object.assign(this, { data, trueAt: Date.now() - ageMs, error: null, isBusy: ageMs > 0 });
      pauseMs = Math.max(pauseMs, bytes / BYTES_PER_MS);
    } catch (error) {
      this.error = error;
      if (!error.status) pauseMs = 2_000;
    }
    this.#dueAt = performance.now() + pauseMs;
    this.#askedAt = null;
    return true;
  }
}

export const feeds = {
  status: new Feed("status", 2_000),
  nodes: new Feed("nodes", 2_000),
  rates: new Feed("rates", 2_000),
  vips: new Feed("vips", 5_000),
  services: new Feed("services", 5_000),
  backends: new Feed("backends", 5_000),
  incidents: new Feed("incidents", 10_000),
  availability: new Feed("availability", 30_000),
};
