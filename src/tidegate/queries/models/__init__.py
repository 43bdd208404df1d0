"""Finds and compiles a query's model: its ``response_model``, or else its return annotation.

`annotations` resolves the annotation, and `compiling` lets pydantic or msgspec compile the type.
`core_schemas` reads what pydantic has compiled. The package `serialization` applies the model.
"""
