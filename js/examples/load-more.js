import { follow } from "/live/client.js";

const list = document.querySelector("ul");
const button = document.querySelector("button");
let limit = 20;

const follower = follow("/live", {
  async load({ signal }) {
    const response = await fetch(`/api/todos?limit=${limit}`, { signal, redirect: "error" });
    if (!response.ok) throw new Error(`HTTP ${response.status}`);
    return response.json(); // { todos, more }
  },
  onData({ todos, more }) {
    const rows = todos.map(({ title }) =>
      Object.assign(document.createElement("li"), { textContent: title }),
    );
    list.replaceChildren(...rows);
    button.hidden = !more;
  },
});

button.addEventListener("click", () => {
  limit += 20;
  follower.refresh();
});
