import { Chat, useChat } from "@ai-sdk/react";
import { APICallError, DefaultChatTransport, lastAssistantMessageIsCompleteWithApprovalResponses } from "ai";
import { createRoot } from "react-dom/client";
import { fetchWithTimeout, follow, isTemporary } from "./follow.js";

// The id is in the URL, so that a reload or a second tab returns to the same chat.
const id = new URLSearchParams(location.search).get("chat") ?? crypto.randomUUID();
history.replaceState(null, "", `?chat=${encodeURIComponent(id)}`);
const url = `/api/chat/${encodeURIComponent(id)}`;

const conversation = new Chat({
  id,
  messages: await (await fetch(url)).json(),
  transport: new DefaultChatTransport({
    fetch: fetchWithTimeout,
    // `follow` loads a finished answer from the database.
    prepareReconnectToStreamRequest: () => ({ api: `${url}/stream?replay_finished=false` }),
  }),
  sendAutomaticallyWhen: lastAssistantMessageIsCompleteWithApprovalResponses,
  onError(error) {
    if (isTemporary(error)) setTimeout(refresh, 1000);
  },
});
const refresh = follow(conversation, url);

function Page() {
  const chat = useChat({ chat: conversation, throttle: 50 });
  const busy = chat.status === "submitted" || chat.status === "streaming";

  // chat.stop() only closes the connection. The request cancels the model.
  async function stop() {
    const query = new URLSearchParams({ message_id: chat.messages.at(-1).id });
    chat.stop();
    await fetch(`${url}/stop?${query}`, { method: "POST" });
    refresh();
  }

  function send(form) {
    chat.sendMessage({ text: form.get("text") });
  }

  // regenerate() replaces the last answer. If only a request has failed, that answer may be fine.
  function retry() {
    const hasRequestFailed = isTemporary(chat.error) || APICallError.isInstance(chat.error);
    if (hasRequestFailed && chat.messages.at(-1).role === "assistant") refresh();
    else chat.regenerate();
  }

  return (
    <>
      <h1>Resumable chat</h1>
      <p>Send “count”, then reload or open a second tab. Send “delete notes.txt” for a tool approval.</p>
      {chat.messages.map((message) => (
        <p key={message.id} className={message.role}>
          {message.parts.map((part, index) => (
            <Part key={index} part={part} busy={busy} respond={chat.addToolApprovalResponse} />
          ))}
        </p>
      ))}
      {chat.error && (
        <p role="alert">
          {chat.error.message} <button onClick={retry}>Retry</button>
        </p>
      )}
      <form action={send}>
        <input name="text" aria-label="Message" autoComplete="off" required />
        <button disabled={busy}>Send</button>
        <button type="button" disabled={!busy} onClick={stop}>
          Stop
        </button>
      </form>
    </>
  );
}

// A replay builds its message anew, and would undo an approval. So the buttons wait for its end.
function Part({ part, busy, respond }) {
  if (part.type === "text") return part.text;
  if (!part.toolCallId) return null;
  const answer = (approved) => () => respond({ id: part.approval.id, approved });
  return (
    <>
      <code>{`${part.type.slice(5)}(${JSON.stringify(part.input)})`}</code>{" "}
      {part.state === "approval-requested" && (
        <>
          <button disabled={busy} onClick={answer(true)}>Approve</button>{" "}
          <button disabled={busy} onClick={answer(false)}>Deny</button>
        </>
      )}
    </>
  );
}

createRoot(document.querySelector("main")).render(<Page />);
