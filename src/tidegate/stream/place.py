"""Temporary aliases."""
# ruff: noqa
from tidegate.stream.admission import AdmittedStream as PlacedStream, AdmissionSlot as StreamPlace
__all__ = ['PlacedStream', 'StreamPlace']
