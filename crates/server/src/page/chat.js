// Chat panel, built on the public /v1/chat/completions API.

/** The conversation in API format, kept in session storage. */
let messages = [];
let model = null;
/** AbortController of the response in progress, or null. */
let ending = null;
/** The data URLs of the images that were pasted for the next message. */
let pasted = [];

const store = (name, value) => {
  // If session storage is unavailable, the page works without persistence.
  try {
    if (value === undefined) return sessionStorage.getItem(name);
    if (value === null) sessionStorage.removeItem(name);
    else sessionStorage.setItem(name, value);
  } catch {}
  return null;
};

function enable() {
  const ready = model !== null;
  for (const id of ["say", "heat", "send"]) $(id).disabled = !ready;
  $("send").hidden = ending !== null;
  $("stop").hidden = ending === null;
  $("fresh").hidden = messages.length === 0;
}

/** Fetches the names of the cluster's models, and updates the panel if there is none. */
async function findModel() {
  const names = list((await ask("v1/models"))?.data).map((entry) => text(entry.id));
  model = [model, store("distkv.model"), names[0]].find((name) => names.includes(name)) ?? null;
  follow($("model"), names, (name) => name, (name) => h("option", { value: name, textContent: name }), () => {});
  $("model").value = model ?? "";
  $("model").hidden = model === null;
  $("say").placeholder = model === null ? "This node has no model" : "Ask the model";
  $("elsewhere").hidden = model !== null;
  $("talk").hidden = model === null;
  enable();
}

/** On a node that can answer for no model, links to nodes that have one. */
function showOtherModels() {
  const others = cluster.instances.filter((i) => i.role === "engine" && pageOf(text(i.http))).slice(0, 8);
  say($("no-model"), `This node has no model. ${others.length ? "These have:" : "Start one with distkv serve --model."}`);
  follow($("others"), others, (i) => i.http, (i) => {
    return h("li", {}, h("a", { href: pageOf(i.http), textContent: i.http }));
  }, () => {});
}

const picture = (url) => h("img", { src: url, alt: "A pasted image" });

function showPasted() {
  const remove = (index) => () => {
    pasted.splice(index, 1);
    showPasted();
  };
  const button = (url, index) => h("button", { type: "button", title: "Remove", onclick: remove(index) }, picture(url));
  $("pasted").replaceChildren(...pasted.map(button));
  $("pasted").hidden = pasted.length === 0;
}

function add(role, content) {
  const talk = $("talk");
  // Auto-scroll only if the user has not scrolled up.
  const follows = talk.scrollHeight - talk.scrollTop - talk.clientHeight < 40;
  const parts = Array.isArray(content) ? content : [{ text: content }];
  const show = (part) => (part.image_url ? picture(part.image_url.url) : text(part.text));
  const entry = h("p", { className: role }, ...parts.map(show));
  talk.append(entry);
  if (follows) talk.scrollTop = talk.scrollHeight;
  return entry;
}

function extend(entry, piece) {
  const talk = $("talk");
  const follows = talk.scrollHeight - talk.scrollTop - talk.clientHeight < 40;
  entry.append(piece);
  if (follows) talk.scrollTop = talk.scrollHeight;
}

/** Yields the JSON payloads of an SSE response. */
async function* events(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  try {
    for (;;) {
      const { done, value } = await reader.read();
      if (done) throw new Error("the connection broke off");
      const lines = (rest + value).split("\n");
      rest = lines.pop();
      for (const line of lines) {
        if (!line.startsWith("data:")) continue;
        const data = line.slice(5).trim();
        if (data === "[DONE]") return;
        yield JSON.parse(data);
      }
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}

async function send(question) {
  const conversation = messages;
  const images = pasted.splice(0).map((url) => ({ type: "image_url", image_url: { url } }));
  const content = images.length ? [...images, { type: "text", text: question }] : question;
  showPasted();
  conversation.push({ role: "user", content });
  add("user", content);
  const entry = add("assistant", "");
  const started = performance.now();
  let [answer, thoughtful, first, usage, reason, note] = ["", false, null, null, null, ""];
  ending = new AbortController();
  $("talk").setAttribute("aria-busy", "true");
  enable();
  try {
    const body = { model, messages, stream: true, stream_options: { include_usage: true } };
    if ($("heat").value !== "") body.temperature = Number($("heat").value);
    const response = await request("v1/chat/completions", {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify(body),
      signal: ending.signal,
    });
    for await (const event of events(response)) {
      if (event.error) throw new Error(text(event.error.message) || "the request failed");
      usage = event.usage ?? usage;
      const choice = list(event.choices)[0];
      reason = choice?.finish_reason ?? reason;
      const piece = text(choice?.delta?.content);
      // Reasoning is displayed but not sent back in later requests.
      const thought = text(choice?.delta?.reasoning_content);
      if (!piece && !thought) continue;
      first ??= performance.now();
      thoughtful ||= thought !== "";
      extend(entry, thought);
      if (piece && !answer && thoughtful) extend(entry, "\n\n");
      answer += piece;
      extend(entry, piece);
    }
    const tokens = num(usage?.completion_tokens);
    const rate = first && tokens > 1 ? (1000 * (tokens - 1)) / (performance.now() - first) : null;
    note = [
      reason === "length" && "the context is full",
      first && `first token after ${duration((first - started) * 1e3)}`,
      tokens !== null && plural(tokens, "token"),
      rate && `${Number(rate.toPrecision(2))}/s`,
    ].filter(Boolean).join(", ");
  } catch (error) {
    if (ending.signal.aborted) {
      note = "stopped";
    } else if (messages === conversation) {
      add("note error", `${answer ? "The answer ends here" : "No answer"}: ${error.message}`);
      if (!answer) $("say").value ||= question;
    }
  }
  // Drop a message that got no response, so that it is not resent.
  if (answer) conversation.push({ role: "assistant", content: answer });
  else conversation.pop();
  if (!answer) entry.remove();
  // The user may have started a new chat in the meantime.
  if (messages === conversation) {
    if (note) add("note", note);
    store("distkv.chat", JSON.stringify(messages));
  }
  ending = null;
  $("talk").removeAttribute("aria-busy");
  enable();
}

$("ask").addEventListener("submit", (event) => {
  event.preventDefault();
  const question = $("say").value.trim();
  if (!(question || pasted.length) || ending || model === null) return;
  $("say").value = "";
  send(question);
});
$("say").addEventListener("keydown", (event) => {
  if (event.key === "Enter" && !event.shiftKey && !event.isComposing) {
    event.preventDefault();
    $("ask").requestSubmit();
  } else if (event.key === "Escape") {
    ending?.abort();
  }
});
$("say").addEventListener("paste", (event) => {
  for (const file of event.clipboardData?.files ?? []) {
    if (!file.type.startsWith("image/")) continue;
    event.preventDefault();
    const reader = new FileReader();
    reader.onload = () => {
      pasted.push(reader.result);
      showPasted();
    };
    reader.readAsDataURL(file);
  }
});
$("model").addEventListener("change", () => {
  model = $("model").value;
  store("distkv.model", model);
});
$("stop").addEventListener("click", () => {
  ending?.abort();
  $("say").focus();
});
$("fresh").addEventListener("click", () => {
  ending?.abort();
  messages = [];
  store("distkv.chat", null);
  $("talk").replaceChildren();
  enable();
  $("say").focus();
});

try {
  messages = list(JSON.parse(store("distkv.chat") ?? "[]"));
  for (const { role, content } of messages) add(role === "user" ? "user" : "assistant", content);
} catch {
  messages = [];
}
