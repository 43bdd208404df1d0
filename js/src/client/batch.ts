/** The calls of `sync()` that share a load or a request. */
export interface Batch {
  promise: Promise<boolean>;
  resolve(succeeded: boolean): void;
}

export function createBatch(): Batch {
  let resolve: Batch["resolve"] = () => {};
  const promise = new Promise<boolean>((settle) => {
    resolve = settle;
  });
  return { promise, resolve };
}
