// Mounts useChat as window.chat. The page's query has `api` and `id`.
import { useChat } from "@ai-sdk/react";
import {
  DefaultChatTransport,
  lastAssistantMessageIsCompleteWithApprovalResponses as isApproved,
  lastAssistantMessageIsCompleteWithToolCalls as hasResults,
} from "ai";
import { createElement } from "react";
import { createRoot } from "react-dom/client";

const { api, id } = Object.fromEntries(new URLSearchParams(location.search));
const transport = new DefaultChatTransport({ api });
// Only the question, so that a replay must rebuild the whole answer.
const messages = JSON.parse(sessionStorage.getItem(id) ?? "[]");
Object.assign(window, { toolCalls: [], responses: 0 });

function Chat() {
  const chat = useChat({
    id,
    messages,
    transport,
    resume: messages.length > 0,
    sendAutomaticallyWhen: (state) => isApproved(state) || hasResults(state),
    onToolCall: ({ toolCall }) => void window.toolCalls.push(toolCall.toolName),
    onFinish: () => void window.responses++,
  });
  sessionStorage.setItem(id, JSON.stringify(chat.messages.slice(0, 1)));
  window.chat = chat;
  return null;
}

createRoot(document.body.appendChild(document.createElement("div"))).render(createElement(Chat));
