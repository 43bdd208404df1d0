"""Temporary aliases."""
# ruff: noqa
from tidegate.stream.responses import REVOKED as REVOKED, SSE_HEADERS as SSE_HEADERS, RefusalForm as RefusalForm, accepts_event_stream as accepts_event_stream, deny as deny, is_event_source as is_event_source, refuse as refuse, retry_after as retry_after
__all__ = ['REVOKED', 'SSE_HEADERS', 'RefusalForm', 'accepts_event_stream', 'deny', 'is_event_source', 'refuse', 'retry_after']
