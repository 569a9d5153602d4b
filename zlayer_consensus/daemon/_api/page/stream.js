// The stream of the cluster's state. When the node that serves it dies, it fails over to another member.

const SILENCE_MS = 6000; // a state comes every second
const PAUSE_MS = 1000;
const TOKEN = "token";

const visibilityChange = () => new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));

/** The header with the token that the user has entered, if any. */
export function authorization() {
  const token = sessionStorage.getItem(TOKEN);
  return token ? { Authorization: `Bearer ${token}` } : {};
}

export const forgetToken = () => sessionStorage.removeItem(TOKEN);

/**
 * Follow the cluster while the tab is visible. A browser opens only six connections to a site, for all its tabs.
 *
 * Callbacks: on.message(event, data) for each message; on.live(address) when a node serves the stream;
 * on.lost(reason) when none does, with a node's error message if there was one;
 * on.paused() when the tab was hidden;
 * on.login(refused) when a token is needed, with whether one was refused. Returns a function that takes the token.
 */
export function follow(on) {
  const home = new URL("../v1/events", location.href);
  let members = [];
  let cluster = ""; // from this browser, the address of a member may lead to another cluster
  let wake = () => {};
  let reason = "";

  const others = () => members.map((address) => new URL(`${location.protocol}//${address}/v1/events`));

  /** Watch at one node until that ends; returns "login", "served", "hidden" or "failed". */
  async function watch(url) {
    const giveUp = new AbortController();
    let timer = setTimeout(() => giveUp.abort(), SILENCE_MS);
    let outcome = "failed";
    document.onvisibilitychange = () => {
      outcome = "hidden";
      giveUp.abort();
    };
    try {
      const response = await fetch(url, {
        headers: { ...authorization(), ...(url !== home && { "X-ZLayer-Cluster": cluster }) },
        credentials: "include", // the certificate of a client
        cache: "no-store",
        signal: giveUp.signal,
      });
      if (response.status === 401) return "login";
      if (!response.ok) {
        reason = (await response.json()).message;
        return "failed";
      }
      reason = "";
      on.live(url.host);
      outcome = "served";
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      for (let rest = ""; ; ) {
        const { done, value } = await reader.read();
        if (done) break;
        clearTimeout(timer);
        timer = setTimeout(() => giveUp.abort(), SILENCE_MS);
        const messages = (rest + value).split("\n\n");
        rest = messages.pop();
        messages.forEach(receive);
      }
    } catch {
      // The browser's console has the reason.
    } finally {
      clearTimeout(timer);
      document.onvisibilitychange = null;
    }
    return outcome;
  }

  function receive(message) {
    const fields = Object.fromEntries(message.split("\n").map((line) => line.split(/: (.*)/s, 2)));
    if (!fields.event) return;
    const data = JSON.parse(fields.data);
    if (fields.event === "state") {
      members = data.members.map((each) => each.client_address).filter(Boolean);
      cluster = data.cluster_id;
    }
    on.message(fields.event, data);
  }

  async function run() {
    let tried = [];
    for (;;) {
      while (document.hidden) await visibilityChange();
      const url = [home, ...others()].find((each) => !tried.includes(each.href));
      if (!url) {
        on.lost(reason);
        reason = "";
        tried = [];
        await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
        continue;
      }
      const outcome = await watch(url);
      if (outcome === "hidden") {
        on.paused();
      } else if (outcome === "login") {
        on.login(sessionStorage.getItem(TOKEN) !== null);
        await new Promise((resolve) => (wake = resolve));
      } else {
        tried = outcome === "served" ? [url.href] : [...tried, url.href];
      }
    }
  }

  run();
  return (token) => {
    sessionStorage.setItem(TOKEN, token);
    wake();
  };
}
