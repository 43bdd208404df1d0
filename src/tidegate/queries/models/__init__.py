"""Finds and compiles a query's model: its ``response_model``, or else its return annotation.

`annotations` resolves the annotation, and `compiling` lets pydantic or msgspec compile the type.
The package `serialization` applies the model.
"""
