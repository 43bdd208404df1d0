"""Filters a result by its function's return annotation.

`filtering` walks the result beside the `shapes` that `annotations` reads. It takes each value apart
with `values`, and asks `selection` which fields stay. Where `hooks` finds code that can hide a
value, pydantic produces that part, and `key_names` restores its keys. `pydantic_check` refuses the
annotation if `hooks` no longer understands pydantic.

These rules are complete. A further case gets an error or a warning that names ``response_model``.
"""
