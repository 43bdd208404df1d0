"""Temporary aliases."""
# ruff: noqa
from tidegate.stream.responses import INTERNAL as INTERNAL, by_method as by_method, error_response as error_answer, interrupted_response as interrupted_answer, json_response as json_answer, json_errors as json_errors
__all__ = ['INTERNAL', 'by_method', 'error_answer', 'interrupted_answer', 'json_answer', 'json_errors']
