// A minimal client for the Ajax protocol at `/amq`. It uses no cookies, so the page can have any
// allowed origin.

const RETRY_MS = 2000;

export class Amq {
  #url;
  #headers;
  #onStatus;
  // Whoever knows the session id can poll in this page's place, so it must be random.
  #session = crypto.getRandomValues(new Uint32Array(4)).join("-");
  #listeners = new Map();

  // `headers` can hold an `Authorization` header. `onStatus` gets an error, or null after a
  // successful poll.
  constructor(url, { headers = {}, onStatus = () => {} } = {}) {
    this.#url = url;
    this.#headers = headers;
    this.#onStatus = onStatus;
    this.#poll();
  }

  // Resolves when the broker has stored the message.
  async send(destination, text) {
    await this.#post({ type: "send", destination, message: text });
  }

  // Calls `handler` with each message, as an XML element or a text node.
  async listen(destination, handler) {
    this.#listeners.set(destination, handler);
    await this.#subscribe(destination);
  }

  async unlisten(destination) {
    this.#listeners.delete(destination);
    await this.#post({ type: "unlisten", destination, message: destination });
  }

  #subscribe(destination) {
    return this.#post({ type: "listen", destination, message: destination });
  }

  #post(fields) {
    return this.#request({}, { method: "POST", body: new URLSearchParams(fields) });
  }

  async #request(query, options) {
    const url = `${this.#url}?${new URLSearchParams({ session: this.#session, ...query })}`;
    const response = await fetch(url, { headers: this.#headers, ...options });
    const text = await response.text();
    if (!response.ok) throw new Error(text);
    const xml = new DOMParser().parseFromString(text, "text/xml");
    if (xml.querySelector("ajax-response > parsererror, :root:not(ajax-response)")) throw new Error("invalid response");
    return xml.documentElement;
  }

  async #poll() {
    for (let receipt = "", timeout = 0; ; ) {
      try {
        const root = await this.#request({ receipt, timeout });
        for (const element of root.children) {
          await this.#listeners.get(element.getAttribute("id"))?.(element.firstChild ?? new Text());
        }
        // The next poll acknowledges these messages. After an error, the broker redelivers them
        // instead.
        receipt = root.getAttribute("receipt");
        // The broker forgets a session when it restarts, and after a minute without requests.
        if (Number(root.getAttribute("listeners")) < this.#listeners.size) {
          for (const destination of this.#listeners.keys()) await this.#subscribe(destination);
        }
        timeout = 25000;
        this.#onStatus(null);
      } catch (error) {
        timeout = 0;
        this.#onStatus(error);
        await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
      }
    }
  }
}
