// Mounts useChat as the AI SDK guide does, as window.chat. The page's query has the chat's id.
import { useChat } from "@ai-sdk/react";
import { createElement } from "react";
import { createRoot } from "react-dom/client";

const id = new URLSearchParams(location.search).get("id");
const saved = await (await fetch(`/api/chat/${id}`)).json();

function Chat() {
  const chat = useChat({ id, messages: saved, resume: true });
  window.chat = chat;
  window.stopAnswer = () => {
    const query = new URLSearchParams({ message_id: chat.messages.at(-1).id });
    return fetch(`/api/chat/${id}/stop?${query}`, { method: "POST" });
  };
  return null;
}

createRoot(document.body.appendChild(document.createElement("div"))).render(createElement(Chat));
