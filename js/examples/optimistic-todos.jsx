import { startTransition, useOptimistic, useState } from "react";
import { useFollow } from "tidegate/react";

export function Todos() {
  const { data = [], error, sync } = useFollow("/todos/live", {});
  const [problem, setProblem] = useState("");
  const [todos, showChange] = useOptimistic(data, (rows, change) =>
    rows.map((row) => (row.id === change.id ? { ...row, ...change } : row)),
  );

  function save(id, done) {
    setProblem("");
    startTransition(async () => {
      showChange({ id, done });
      const response = await fetch(`/todos/${id}`, {
        method: "PATCH",
        headers: { "Content-Type": "application/json" },
        body: JSON.stringify({ done }),
      }).catch(() => null);
      if (response?.ok) await sync();
      else setProblem("The change was not saved.");
    });
  }

  return (
    <>
      <p role="alert">{problem || (error && "The list may be out of date.")}</p>
      {todos.map(({ id, title, done }) => (
        <label key={id}>
          <input
            type="checkbox"
            checked={done}
            onChange={(event) => save(id, event.target.checked)}
          />
          {title}
        </label>
      ))}
    </>
  );
}
