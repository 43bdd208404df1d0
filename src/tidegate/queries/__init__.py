"""Live queries: a function runs once per change, and all its viewers receive the result.

1. `declaration` binds a function to its arguments, which name its channels and identify its result.
   `wrappers` keeps the earlier form, ``function.bind(...)``, working.
2. `results` keeps one `SharedResult` per bound query, and evaluates it again after a change or when
   it has aged. `scheduler` decides when each evaluation starts.
3. `evaluation` calls the function apart from any request, with the help of `sqlalchemy`.
4. `validation` lets pydantic encode the result with its ``response_model``. Without it,
   `filtering` walks the result beside the `shapes` that `annotations` reads. It takes each value
   apart with `values` and `rows`, and asks `selection` which fields stay. Where `hooks` finds code
   that can hide a value, `validation` produces that part, and `key_names` restores its keys.
   `pydantic_check` refuses the annotation if `hooks` no longer understands pydantic.
5. `outcomes` builds the frames, with the edits from `difference`.
6. `feed` adds the newest result to a stream, and `polling` to a poll. `logins` frees a poll's
   database connection first.
7. `sync` lets a client ask for a new evaluation, and tells it when that has ended.

A result travels in a ``query_result`` or ``query_diff`` control frame, and a failure in
``query_failed``. None is stored in the broker: a client that reconnects needs only the current one.
"""
