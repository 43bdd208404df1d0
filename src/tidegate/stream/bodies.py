"""Temporary aliases."""
# ruff: noqa
from tidegate.stream.requests import BODY as BODY, BodyError as BodyError, BodyInterrupted as BodyInterrupted, BodyTooLarge as BodyTooLarge, BodyTooSlow as BodyTooSlow, body_error_response as body_error_answer, read_body as read_body
__all__ = ['BODY', 'BodyError', 'BodyInterrupted', 'BodyTooLarge', 'BodyTooSlow', 'body_error_answer', 'read_body']
