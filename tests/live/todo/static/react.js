import { createElement, StrictMode, useEffect, useState } from "react";
import { createRoot } from "react-dom/client";
import { load } from "./api.js";

function Items() {
  const [data, setData] = useState();
  useEffect(() => void load().then(setData), []);
  return data?.map((title) => createElement("li", { key: title }, title));
}

const page = createElement(StrictMode, null, createElement(Items));
createRoot(document.querySelector("ul")).render(page);
