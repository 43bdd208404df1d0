"""The generators of the manual's tables. `__main__.py` writes their output into the pages."""
