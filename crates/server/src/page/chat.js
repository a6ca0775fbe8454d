// Chat panel, built on the public /v1/chat/completions API.

/** The conversation in API format. The panel shows exactly these messages, and the next request sends them. */
let messages = [];
/** The model that the chat talks to. Once it is set, only the user changes it. */
let model = null;
/** The names in `/v1/models`. */
let offered = [];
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

/** Stores `value` as JSON. Images are left out if they exceed the browser's quota. */
function save(name, value) {
  const json = JSON.stringify(value);
  store(name, json);
  if (store(name) === json) return;
  const withoutImages = (field, item) => {
    if (field === "images") return [];
    return field === "content" ? partsOf(item).words : item;
  };
  store(name, JSON.stringify(value, withoutImages));
}

const saveChat = () => save("distkv.chat", messages);

/** Splits a message's content into its text and the URLs of its images. */
function partsOf(content) {
  const parts = Array.isArray(content) ? list(content) : [{ text: content }];
  const images = parts.filter((part) => part.image_url).map((part) => text(part.image_url.url));
  return { words: parts.map((part) => text(part.text)).join(""), images };
}

const isAvailable = () => offered.includes(model);

function enable() {
  for (const id of ["say", "heat"]) $(id).disabled = model === null;
  $("send").disabled = !isAvailable();
  $("send").hidden = ending !== null;
  $("stop").hidden = ending === null;
  $("fresh").hidden = messages.length === 0 && !$("talk").firstChild;
}

/** Fetches the names of the cluster's models. */
async function findModel() {
  offered = list((await ask("v1/models"))?.data).map((entry) => text(entry.id));
  model ??= store("distkv.model") ?? offered[0] ?? null;
  showModel();
}

function showModel() {
  const isAbsent = model !== null && !isAvailable();
  follow($("model"), isAbsent ? [...offered, model] : offered, (name) => name, (name) => {
    return h("option", { value: name, textContent: name });
  }, (option, name) => (option.disabled = !offered.includes(name)));
  if ($("model").value !== model) $("model").value = model ?? "";
  $("model").hidden = model === null;
  const advice = offered.length ? "Wait for it, or choose another model." : "The chat continues when it is back.";
  say($("absent"), isAbsent ? `${model} is not available. ${advice}` : "");
  $("absent").hidden = !isAbsent;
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
  save("distkv.pasted", { images: pasted });
}

function setDraft(draft) {
  $("say").value = draft;
  store("distkv.draft", draft);
}

/**
 * Moves the last message, which has no answer, back into the field. It cannot stay in the conversation, because many
 * chat templates refuse two messages of the user in a row.
 */
function takeBack() {
  const { words, images } = partsOf(messages.pop().content);
  saveChat();
  setDraft([words, $("say").value].filter(Boolean).join("\n\n"));
  pasted.unshift(...images);
  showPasted();
}

function add(role, content) {
  const talk = $("talk");
  // Auto-scroll only if the user has not scrolled up.
  const follows = talk.scrollHeight - talk.scrollTop - talk.clientHeight < 40;
  const { words, images } = partsOf(content);
  const entry = h("p", { className: role }, ...images.map(picture), words);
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
  // A reload finds the message at the end of the chat, and the answer so far beside it.
  store("distkv.answer", null);
  saveChat();
  store("distkv.model", model);
  const asked = add("user", content);
  const entry = add("assistant", "");
  const started = performance.now();
  let [answer, thoughtful, first, usage, reason, note, failure] = ["", false, null, null, null, "", null];
  // A message stays if the model has finished its turn, or if the user has stopped it after the first token.
  let stays = true;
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
      store("distkv.answer", answer);
      extend(entry, piece);
    }
    const tokens = num(usage?.completion_tokens);
    const rate = first && tokens > 1 ? (1000 * (tokens - 1)) / (performance.now() - first) : null;
    note = [
      reason === "length" && "the length limit was reached",
      first && `first token after ${duration((first - started) * 1e3)}`,
      tokens !== null && plural(tokens, "token"),
      rate && `${Number(rate.toPrecision(2))}/s`,
    ].filter(Boolean).join(", ");
  } catch (error) {
    if (ending.signal.aborted) {
      stays = first !== null;
      note = stays ? "stopped" : "stopped before the answer began; your message is back in the field";
    } else {
      stays = answer !== "";
      failure = `${stays ? "The answer ends here" : "No answer"}: ${error.message}`;
    }
  }
  // The user may have started a new chat in the meantime.
  if (messages === conversation) {
    if (stays) {
      messages.push({ role: "assistant", content: answer });
      saveChat();
    } else {
      asked.remove();
      entry.remove();
      takeBack();
    }
    if (failure) add("note error", failure);
    if (note) add("note", note);
  }
  ending = null;
  $("talk").removeAttribute("aria-busy");
  enable();
}

$("ask").addEventListener("submit", (event) => {
  event.preventDefault();
  const question = $("say").value.trim();
  if (!(question || pasted.length) || ending || !isAvailable()) return;
  setDraft("");
  send(question);
});
$("say").addEventListener("input", () => store("distkv.draft", $("say").value));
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
  showModel();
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

/** Restores the chat and the field after a reload, which has ended any answer in progress. */
function restore() {
  messages = list(JSON.parse(store("distkv.chat")));
  pasted = JSON.parse(store("distkv.pasted"))?.images ?? [];
  $("say").value = store("distkv.draft") ?? "";
  const wasAnswering = messages.at(-1)?.role === "user";
  const answer = store("distkv.answer");
  if (wasAnswering && answer) messages.push({ role: "assistant", content: answer });
  else if (wasAnswering) takeBack();
  saveChat();
  showPasted();
  for (const { role, content } of messages) add(role === "user" ? "user" : "assistant", content);
  if (wasAnswering) add("note", answer ? "stopped by the reload" : "stopped by the reload; your message is back in the field");
}

try {
  restore();
} catch {
  [messages, pasted] = [[], []];
}
