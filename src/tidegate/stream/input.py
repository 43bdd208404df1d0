"""Temporary aliases."""
# ruff: noqa
from tidegate.stream.requests import FIRST as FIRST, GRANT as GRANT, RECHECK as RECHECK, BadInput as BadInput, check_depth as check_depth, decoded as decoded, header_of as header_of, raw_header as raw_header, shown as shown
__all__ = ['FIRST', 'GRANT', 'RECHECK', 'BadInput', 'check_depth', 'decoded', 'header_of', 'raw_header', 'shown']
