// The connection to the gateway: lines of JSON, without end. It begins anew whenever it breaks.

/** The gateway sends a line each second. After so long without one, it counts as gone. */
const SILENCE_MS = 5000;
const PAUSE_MS = 1000;
/** A page that nobody sees gives its connection back after so long: a browser has six for a gateway. */
const UNSEEN_MS = 60_000;

export class Live {
  #hear;
  #token = "";
  /** Which records and keys the page wants. */
  #choice = { producer: "", prefix: "", key: "" };
  /** Ends the connection that is open, and its repetitions. */
  #ending = null;
  #unseen;

  /** `hear` has three functions: `line(value)`, `lost(why)` and `locked(hadToken)`. */
  constructor(hear) {
    this.#hear = hear;
    const look = () => {
      clearTimeout(this.#unseen);
      if (document.hidden) this.#unseen = setTimeout(() => this.#ending.abort(), UNSEEN_MS);
      else if (this.#ending.signal.aborted) this.#listen();
    };
    document.addEventListener("visibilitychange", look);
    this.#listen();
    // It may have been opened in the background.
    look();
  }

  useToken(token) {
    // A header takes no other signs.
    if (/[^ -~]/.test(token)) return this.#hear.locked(true);
    this.#token = token;
    this.#listen();
  }

  choose(some) {
    Object.assign(this.#choice, some);
    this.#listen();
  }

  async #listen() {
    this.#ending?.abort();
    const { signal } = (this.#ending = new AbortController());
    while (!signal.aborted) {
      const why = await this.#read(signal).catch(() => "The gateway does not answer.");
      if (signal.aborted || why === null) return;
      this.#hear.lost(why);
      await new Promise((resume) => setTimeout(resume, PAUSE_MS));
    }
  }

  /** Reads one connection, and says why it has ended. Null: another try is of no use. */
  async #read(ending) {
    const silence = new AbortController();
    const wait = () => setTimeout(() => silence.abort(), SILENCE_MS);
    let timer = wait();
    try {
      const query = Object.entries(this.#choice).map(([name, value]) => `${name}=${encodeURIComponent(value)}`);
      const answer = await fetch(`page/live?${query.join("&")}`, {
        headers: this.#token ? { authorization: `Bearer ${this.#token}` } : {},
        cache: "no-store",
        signal: AbortSignal.any([ending, silence.signal]),
      });
      if (answer.status === 401) {
        this.#hear.locked(this.#token !== "");
        return null;
      }
      if (!answer.ok) return `The gateway says: ${(await answer.text()).slice(0, 300).trim()}.`;
      const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
      for (let rest = ""; ; ) {
        const { done, value } = await reader.read();
        if (done) return "The gateway has closed the connection.";
        clearTimeout(timer);
        timer = wait();
        const lines = (rest + value).split("\n");
        rest = lines.pop();
        // A mistake of this page is no outage: it goes to the console.
        for (const line of lines) queueMicrotask(() => this.#hear.line(JSON.parse(line)));
      }
    } finally {
      clearTimeout(timer);
    }
  }
}
