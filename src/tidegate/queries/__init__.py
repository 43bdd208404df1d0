"""Live queries: a function runs once per change, and all its viewers receive the result.

1. `declaration` binds a function to its arguments, which name its channels and identify its result.
   The package `models` compiles its ``response_model`` or return annotation.
2. The package `evaluation` calls the function after each change, and keeps its result.
3. The package `serialization` encodes that result, with only the fields that its author chose.
4. The package `delivery` adds the newest result to streams and polls.

A result travels in a ``query_result`` or ``query_diff`` control frame, and a failure in
``query_failed``. None is stored in the broker: a client that reconnects needs only the current one.
"""
