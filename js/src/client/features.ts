/** Blocks use no tokens, sessions, snapshots or runs. For their script, build.js sets this false. */
export const FULL_CLIENT: boolean = true;
