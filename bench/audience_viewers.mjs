// The viewers and the visitor of audience.py. Prints "ready", and then one line of results.
import { setTimeout as sleep } from "node:timers/promises";

const [base, mode, count, changes, settleSeconds] = process.argv.slice(2);
const request = async (path, init) => (await fetch(base + path, init)).text();
const client = await import(`data:text/javascript;base64,${btoa(await request("/live/client.js"))}`);
const findP95 = (values) => values.sort((a, b) => a - b)[Math.floor(values.length * 0.95)];

/** For each viewer, the time of each change that it showed, and when it did. */
const viewers = Array.from({ length: count }, () => []);
for (const shown of viewers) {
  await new Promise((ready) => {
    const show = (lot) => ready(shown.push([lot.changed, Date.now()]));
    const load = async () => JSON.parse(await request("/lots"))[0];
    const onStatus = (status) => status === "open" && ready();
    if (mode === "follow") client.follow(`${base}/live`, { load, onData: show });
    else client.connect(`${base}/live`, { onStatus, onEvent: ({ data }) => show(data) });
  });
}
await sleep(1000 * settleSeconds);
console.log("ready");

const visits = [];
setInterval(async () => {
  const started = performance.now();
  await request("/about");
  visits.push(performance.now() - started);
}, 50);
const times = [];
while (times.length < changes) {
  times.push(Number(await request("/change", { method: "POST" })));
  await sleep(1000);
}
const findDelay = (shown, time) => shown.find(([changed]) => changed >= time)?.[1] - time;
const countStale = () => viewers.filter((one) => Number.isNaN(findDelay(one, times.at(-1)))).length;
for (let n = 0; n < 1500 && countStale(); n++) await sleep(100);
const delays = viewers.flatMap((shown) => times.map((time) => findDelay(shown, time) || 0));
console.log(JSON.stringify([findP95(visits), findP95(delays), countStale()]));
process.exit();
