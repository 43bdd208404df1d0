// Verifies one stream: each id of an epoch arrives once and in order, or a resync frame reports
// the gap. Independent of the DOM.

export class Ledger {
  constructor() {
    this.epoch = null;
    this.last = null; // the last id seen; null accepts any next id
    this.expected = null; // the next id announced by a resync
    this.joined = false; // a new page's first replay does not count as a resume
    this.counts = { events: 0, gaps: 0, duplicates: 0, announced: 0, resumes: 0, resyncs: 0,
      epochs: 0, warnings: 0, evictions: 0 };
  }

  /** An id as it stands in the stream: "<epoch>-<number>". */
  event(id) {
    const dash = id.lastIndexOf("-");
    const epoch = id.slice(0, dash);
    const number = Number(id.slice(dash + 1));
    const counts = this.counts;
    counts.events += 1;
    if (this.epoch !== null && epoch !== this.epoch) {
      // The server started a new epoch. Without a preceding resync frame, that is a silent gap.
      if (this.expected === null) counts.gaps += 1;
      this.last = null;
      counts.epochs += 1;
    }
    this.epoch = epoch;
    const due = this.expected ?? (this.last === null ? null : this.last + 1);
    this.expected = null;
    if (due !== null && number > due) counts.gaps += number - due;
    if (due !== null && number < due) counts.duplicates += 1;
    this.last = Math.max(number, this.last ?? 0);
    return number;
  }

  /** A control frame. */
  control(type, data) {
    const counts = this.counts;
    if (type === "replay_complete") {
      if (this.joined) counts.resumes += 1;
      this.joined = true;
    }
    if (type === "slow_client_warning") counts.warnings += 1;
    if (type === "client_evicted") counts.evictions += 1;
    if (type === "state_resync_required") {
      counts.resyncs += 1;
      this.expected = data.earliestAvailableId;
      if (data.reason === "ring_evicted") {
        counts.announced += Math.max(0, data.earliestAvailableId - 1 - data.lastDeliveredId);
      }
    }
  }
}
