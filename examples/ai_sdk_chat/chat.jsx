import { useChat } from "@ai-sdk/react";
import { lastAssistantMessageIsCompleteWithApprovalResponses } from "ai";
import { createRoot } from "react-dom/client";

function Chat({ id, saved }) {
  const chat = useChat({
    id,
    messages: saved,
    resume: true,
    throttle: 50,
    sendAutomaticallyWhen: lastAssistantMessageIsCompleteWithApprovalResponses,
  });
  const busy = chat.status === "submitted" || chat.status === "streaming";

  // chat.stop() only closes the connection. The request cancels the model.
  async function stop() {
    const query = new URLSearchParams({ message_id: chat.messages.at(-1).id });
    chat.stop();
    await fetch(`/api/chat/${encodeURIComponent(id)}/stop?${query}`, { method: "POST" });
  }

  return (
    <>
      <h1>Resumable chat</h1>
      <p>Send “count”, then reload. Send “delete notes.txt” for a tool approval.</p>
      {chat.messages.map((message) => (
        <p key={message.id} className={message.role}>
          {message.parts.map((part, index) => (
            <Part key={index} part={part} respond={chat.addToolApprovalResponse} />
          ))}
        </p>
      ))}
      {chat.error && (
        <p role="alert">
          {chat.error.message} <button onClick={() => chat.resumeStream()}>Reconnect</button>
        </p>
      )}
      <form action={(form) => void chat.sendMessage({ text: form.get("text") })}>
        <input name="text" aria-label="Message" autoComplete="off" required />
        <button disabled={busy}>Send</button>
        <button type="button" disabled={!busy} onClick={stop}>
          Stop
        </button>
      </form>
    </>
  );
}

function Part({ part, respond }) {
  if (part.type === "text") return part.text;
  if (!part.toolCallId) return null;
  const answer = (approved) => () => respond({ id: part.approval.id, approved });
  return (
    <>
      <code>{`${part.type.slice(5)}(${JSON.stringify(part.input)})`}</code>{" "}
      {part.state === "approval-requested" && (
        <>
          <button onClick={answer(true)}>Approve</button>{" "}
          <button onClick={answer(false)}>Deny</button>
        </>
      )}
    </>
  );
}

// The id is in the URL, so that a reload returns to the same chat.
const id = new URLSearchParams(location.search).get("chat") ?? crypto.randomUUID();
history.replaceState(null, "", `?chat=${encodeURIComponent(id)}`);
const saved = await (await fetch(`/api/chat/${encodeURIComponent(id)}`)).json();
createRoot(document.querySelector("main")).render(<Chat id={id} saved={saved} />);
