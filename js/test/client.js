// The bundle that the server ships.
export { connect, Decoder, follow } from "../../src/tidegate/web/client/index.js";
