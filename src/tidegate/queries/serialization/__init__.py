"""Encodes a query's result, without the values that its model hides.

With a ``response_model``, `validation` lets pydantic do that, as a route would. `ninja` has the
differences from Django Ninja's routes. Without one, `annotation_filter` applies the return
annotation. Both read the ORMs' instances through `rows`.
"""
