// The connection to the gateway: an endless NDJSON stream. It reconnects whenever the stream breaks.

/** The gateway sends a line every second. After this long without one, the connection counts as broken. */
const IDLE_TIMEOUT_MS = 5000;
const RETRY_DELAY_MS = 1000;
/** A hidden tab closes its connection after this long, because browsers allow only six connections per host. */
const HIDDEN_TIMEOUT_MS = 60_000;

export class Live {
  #handlers;
  #token = "";
  /** The filters for records and keys. */
  #filters = { producer: "", prefix: "", key: "" };
  /** Aborts the open connection and its retries. */
  #controller = null;
  #hiddenTimer;

  /** `handlers` has three functions: `line(value)`, `disconnected(reason)` and `unauthorized(hadToken)`. */
  constructor(handlers) {
    this.#handlers = handlers;
    const onVisibilityChange = () => {
      clearTimeout(this.#hiddenTimer);
      if (document.hidden) this.#hiddenTimer = setTimeout(() => this.#controller.abort(), HIDDEN_TIMEOUT_MS);
      else if (this.#controller.signal.aborted) this.#connect();
    };
    document.addEventListener("visibilitychange", onVisibilityChange);
    this.#connect();
    // The tab may have been opened in the background.
    onVisibilityChange();
  }

  useToken(token) {
    // A header value allows only printable ASCII.
    if (/[^ -~]/.test(token)) return this.#handlers.unauthorized(true);
    this.#token = token;
    this.#connect();
  }

  /** Reconnects if a filter has changed, and returns whether one has. */
  setFilters(filters) {
    if (Object.keys(filters).every((name) => filters[name] === this.#filters[name])) return false;
    this.#filters = filters;
    this.#connect();
    return true;
  }

  /** Sends a GET request to the gateway, with the bearer token. */
  get(path, parameters, signal) {
    const query = Object.entries(parameters).map(([name, value]) => `${name}=${encodeURIComponent(value)}`);
    const headers = this.#token ? { authorization: `Bearer ${this.#token}` } : {};
    return fetch(`${path}?${query.join("&")}`, { headers, cache: "no-store", signal });
  }

  async #connect() {
    this.#controller?.abort();
    const { signal } = (this.#controller = new AbortController());
    while (!signal.aborted) {
      const reason = await this.#read(signal).catch(() => "The gateway is not responding.");
      if (signal.aborted || reason === null) return;
      this.#handlers.disconnected(reason);
      await new Promise((resume) => setTimeout(resume, RETRY_DELAY_MS));
    }
  }

  /** Reads one connection until it ends. Returns the reason, or null if a retry cannot help. */
  async #read(signal) {
    const idle = new AbortController();
    const wait = () => setTimeout(() => idle.abort(), IDLE_TIMEOUT_MS);
    let timer = wait();
    try {
      const response = await this.get("page/live", this.#filters, AbortSignal.any([signal, idle.signal]));
      if (response.status === 401) {
        this.#handlers.unauthorized(this.#token !== "");
        return null;
      }
      if (!response.ok) return `The gateway returned an error: ${(await response.text()).slice(0, 300).trim()}.`;
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      for (let rest = ""; ; ) {
        const { done, value } = await reader.read();
        if (done) return "The gateway closed the connection.";
        clearTimeout(timer);
        timer = wait();
        const lines = (rest + value).split("\n");
        rest = lines.pop();
        // An exception in a handler is not an outage: let it go to the console.
        for (const line of lines) queueMicrotask(() => this.#handlers.line(JSON.parse(line)));
      }
    } finally {
      clearTimeout(timer);
    }
  }
}
