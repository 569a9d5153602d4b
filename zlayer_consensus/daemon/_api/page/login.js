// The form that asks for a token.

import { challenger, flawOf, flawOfAddress, storeToken, storedToken, tokenIn } from "./token.js";

const form = document.getElementById("login");
const field = document.getElementById("token");
const help = document.getElementById("login-help");
const note = document.getElementById("login-note");

let isTrying = false; // whether the last token that was entered has had no response yet

const code = (text) => Object.assign(document.createElement("code"), { textContent: text });

/** Say where to get a token. */
function explain() {
  const address = challenger();
  if (address) {
    help.replaceChildren(
      "This node names no clients. Open the address that ", code("zconsensus dev"), " has printed, or enter what ",
      code(`zconsensus token ${address}`), " prints. It stays in this tab.",
    );
  } else {
    help.replaceChildren(
      "Any client's token will do. For a cluster from ", code("zconsensus init DIRECTORY"), ", enter the text of a file such as ",
      code("DIRECTORY/tokens/operator"), ". The token stays in this tab.",
    );
  }
}

/** End an attempt, with the reason why its token is refused, if it is. */
function conclude(refusal = "") {
  isTrying = false;
  note.textContent = refusal;
  field.setAttribute("aria-invalid", Boolean(refusal));
}

function whyRefused() {
  const token = storedToken();
  if (token === null) return "";
  if (flawOf(token)) return flawOf(token);
  if (challenger()) return "The node does not know this token. One from a former run has ended, so get a new one.";
  return "The node does not know this token. Try another one.";
}

/** Show the form, because the page's own node has asked for a token. */
export function askForToken() {
  form.hidden = false;
  explain();
  conclude(whyRefused());
  field.select();
}

/** No node serves the page. isTokenRefused: whether another member has refused the token, which shows the form. */
export function endAttempt(isTokenRefused) {
  if (isTokenRefused && form.hidden) {
    form.hidden = false;
    explain();
  }
  if (isTrying) conclude(isTokenRefused ? "The members do not know this token. Try another one." : "");
}

export function hideForm() {
  form.hidden = true;
  field.value = "";
  conclude();
}

/** Call a function whenever a token has been entered and stored. */
export function onToken(retry) {
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const text = field.value.trim();
    const flaw = flawOfAddress(text) || flawOf(tokenIn(text));
    conclude(flaw);
    if (flaw) {
      field.select();
      return;
    }

    isTrying = true;
    note.textContent = "Trying this token.";
    storeToken(text);
    retry();
  });
}
