// The token with which the page signs in. It stays in the tab's storage.

const TOKEN = "token";
const ONLY_FOR = "token-only-for"; // the address of this node, if it has asked for a token that holds at no other
const SIGN_IN = "#token=";
const MAX_LENGTH = 8000; // a node or a proxy refuses a longer header before it looks at the token

export const storedToken = () => sessionStorage.getItem(TOKEN);

export const forgetToken = () => sessionStorage.removeItem(TOKEN);

/** The address at which this page's node listens, if that has said that it names no clients; otherwise null. */
export const challenger = () => sessionStorage.getItem(ONLY_FOR);

/** Note how this page's node has asked for a token. challenge: the header X-ZLayer-Challenge of its 401, or null. */
export function noteChallenge(challenge) {
  if (challenge) sessionStorage.setItem(ONLY_FOR, challenge.split(" ")[0]);
  else sessionStorage.removeItem(ONLY_FOR);
}

/** Why a text cannot be a token; empty if it can. */
export function flawOf(token) {
  // No token has such a character, and the browser would refuse to send some of them.
  const [foreign] = token.match(/[^ -~]/u) ?? [];
  if (foreign) {
    const code = foreign.codePointAt(0).toString(16).toUpperCase().padStart(4, "0");
    return `A token cannot contain the character ${foreign} (U+${code}). Paste only the token.`;
  }
  if (token.length > MAX_LENGTH) {
    return `This text has ${token.length.toLocaleString("en")} characters, which is too long. Paste only the token.`;
  }
  if (token.startsWith("file://")) return "This is the address of a file that signs in. Open it in the browser.";
  return "";
}

/** The header with the stored token. Without one that can be sent, a node that needs a token asks for it. */
export function authorization() {
  const token = storedToken();
  return token && !flawOf(token) ? { Authorization: `Bearer ${token}` } : {};
}

/** The token in a text: in the address that `zconsensus dev` prints, in a header, or by itself. */
export function tokenIn(text) {
  const [, inAddress] = text.split(`/ui/${SIGN_IN}`);
  return inAddress ?? text.replace(/^(Authorization:\s*)?Bearer\s+/i, "");
}

const asNumber = (host) => host.toLowerCase().replace(/^localhost:/, "127.0.0.1:");

/** Whether HOST:PORT is the address of this page. */
export const isOwnHost = (host) => asNumber(host) === asNumber(location.host);

/** Why the token in a text must not be sent: it is in the address of another node, which may be of another cluster. */
export function flawOfAddress(text) {
  const [, host] = text.match(/^https?:\/\/([^/]+)\//i) ?? [];
  return host && !isOwnHost(host) ? `This address is for ${host}. Open it in the browser.` : "";
}

/** Store the token in a text; see tokenIn. That in an address holds at all nodes. */
export function storeToken(text) {
  sessionStorage.setItem(TOKEN, tokenIn(text));
  if (text.includes(`/ui/${SIGN_IN}`)) sessionStorage.removeItem(ONLY_FOR);
}

/** Take the token from the page's own address, and return whether that has one. No server gets a fragment. */
function signIn() {
  if (!location.hash.startsWith(SIGN_IN)) return false;
  storeToken(`/ui/${location.hash}`);
  history.replaceState(null, "", location.pathname);
  return true;
}

signIn();
// In a tab that shows the page already, such an address loads nothing.
addEventListener("hashchange", () => signIn() && location.reload());
